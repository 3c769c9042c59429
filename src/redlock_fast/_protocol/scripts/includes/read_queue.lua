-- Reads a lock's wait queue.
--
-- The queue is advisory: it says when to try, and the lock's own key grants. Each entry has a lease
-- that ends by the server's clock. The key expires with the longest lease, and is deleted with the
-- last entry. A key that lacks our header is foreign, and is never changed.
--
-- The value is a string of fixed-width lines, so that a script needs one read and one write, and
-- parses only the ends of the queue. Times are Unix milliseconds in 13 digits.
--
--     redlock_fast:queue <when the key expires>\n      HEADER_BYTES
--     <entry> <when its lease ends>\n                  LINE_BYTES each, in byte order
--
--     in a line  in `lines`, from `at`  content
--      1 to 15   at      to at + 14     the entry's number, in decimal digits
--     16 to 39   at + 15 to at + 38     the entry's client id, in hex digits
--     40         at + 39                the entry's kind: 1 (exclusive) or 0 (reader)
--     42 to 54   at + 41 to at + 53     when its lease ends
--
-- An entry is eligible if none sorts before it where one of the two is exclusive.
--
-- Only the first MAX_ENTRIES lines and the last one are stored, so a script's cost is bounded. The
-- last one keeps the numbers growing. Other clients remember their entry, and send it again when
-- its turn is near. An entry is far if its number is MAX_ENTRIES or more above the head's; that may
-- be due to gaps, so far entries are stored too, but only among the first MIN_ENTRIES lines.
-- Clients of 0.2.0 store every entry, and send theirs again at each refresh.
--
-- Lua hashes every byte of each new string, so scripts index the value and avoid copies of it.
--
-- Needs    KEYS[1]          the lock's name followed by QUEUE
--          foreign          the script's reply for a foreign key
-- Sets     key, me          KEYS[1] and ARGV[1]
--          value            the key's value, or false if there is no such key
--          old              the same, but an empty queue in place of false
--          expiry           when the key expires
--          now              the server's time
--          ends(lines, at)  returns when the lease in the line at this position ends
-- Replies  `foreign`        if the key is not a queue

local key, me = KEYS[1], ARGV[1]
local value = redis.pcall('get', key)
if type(value) == 'table' then
  return string.find(value.err, 'WRONGTYPE', 1, true) and foreign or value
end
local old = value or 'redlock_fast:queue 0000000000000\n'
local expiry = #old % LINE_BYTES == HEADER_BYTES
  and tonumber(old:match('^redlock_fast:queue (%d+)\n') or '')
if not expiry then return foreign end

include 'clock.lua'
local now = clock()
local function ends(lines, at) return tonumber(lines:sub(at + 41, at + 53)) end
