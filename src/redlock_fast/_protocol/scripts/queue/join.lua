-- Adds an entry to a wait queue, or refreshes its lease.
--
-- KEYS[1]  the queue's key; includes/read_queue.lua has its format, and defines "far"
-- ARGV[1]  the entry, of ENTRY_BYTES
-- ARGV[2]  its lease in ms
--
-- Replies  1     it is the entry's turn, or the key is not a queue
--          0     the entry is among the first MAX_ENTRIES and not far, or the first MIN_ENTRIES
--          more  the entry's distance from the head, by their numbers; at least MAX_ENTRIES

if #ARGV[1] ~= ENTRY_BYTES then return redis.error_reply('ERR malformed queue entry') end
local foreign = 1
include '../includes/read_queue.lua'

local number = tonumber(me:sub(1, NUMBER_DIGITS))
-- Returns whether our entry sorts before the line at this position. It compares byte by byte,
-- because Lua's `<` on strings follows the server's locale.
local function precedes(at)
  local order = number - old:sub(at, at + TO_NUMBER_END)
  for i = ID_START, ENTRY_BYTES do
    if order ~= 0 then break end
    order = me:byte(i) - old:byte(at + i - 1)
  end
  return order < 0
end

-- Find the position of our line, or else search from the end for the place where it belongs.
local mine = old:find(me, 1, true)
local place = mine or #old + 1
while not mine and place > FIRST_LINE and precedes(place - LINE_BYTES) do
  place = place - LINE_BYTES
end

-- Returns our distance from the line `head`; 0 if we are among the first MAX_ENTRIES and not far.
local function distance(head)
  local ahead = number - head:sub(1, NUMBER_DIGITS)
  if ahead >= MAX_ENTRIES then return ahead end
  return place > MAX_BYTES and MAX_ENTRIES or 0
end
local is_last = place > #old - (mine and LINE_BYTES or 0)
local head = old:sub(FIRST_LINE, FIRST_LINE + TO_LINE_END)
if place > MIN_BYTES and not is_last and distance(head) > 0 and ends(head, 1) >= now then
  -- An entry this far from the head is not stored.
  return distance(head)
end
if is_last and not mine and place - LINE_BYTES > MIN_BYTES
  and old:sub(-LINE_BYTES, LAST_NUMBER_END) - head:sub(1, NUMBER_DIGITS) >= MAX_ENTRIES
then
  -- The new entry replaces the last one, whose number is far from the head's.
  place = place - LINE_BYTES
end

-- The new queue has a new header, the lines before ours, our line, and those after it.
expiry = math.max(expiry, now + ARGV[2])
local line = string.format('%s %013.0f\n', me, now + ARGV[2])
local new = string.format(QUEUE_HEADER, expiry)
  .. old:sub(FIRST_LINE, place - 1)
  .. line
  .. (is_last and '' or old:sub(mine and place + LINE_BYTES or place))
-- The first client may wait for long, so its refresh removes the expired entries behind it.
if mine == FIRST_LINE then
  new = new:gsub('%x+ (%d+)\n', function(ms) return tonumber(ms) < now and '' end)
end

include '../includes/write_queue.lua'
return eligible:find(me, 1, true) and 1 or place <= MIN_BYTES and 0 or distance(eligible)
