-- Finds the number for a new entry in a wait queue. Changes nothing.
--
-- KEYS[1]  the queue's key; includes/read_queue.lua has its format
-- ARGV[1]  if it is WRITERS_ONLY, the entries of readers do not count
--
-- Replies  the highest unexpired number plus 1; or 1 if there is none, or the key is not a queue

local foreign = 1
include '../includes/read_queue.lua'
for at = #old - TO_LINE_END, FIRST_LINE, -LINE_BYTES do
  local counts = me ~= WRITERS_ONLY or old:sub(at + TO_KIND, at + TO_KIND) == '1'
  if counts and ends(old, at) >= now then return old:sub(at, at + TO_NUMBER_END) + 1 end
end
return 1
