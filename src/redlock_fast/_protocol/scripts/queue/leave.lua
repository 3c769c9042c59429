-- Removes an entry from a wait queue, and notifies the clients whose turn it then is.
--
-- KEYS[1]  the queue's key; includes/read_queue.lua has its format
-- ARGV[1]  the entry
--
-- Replies   1  the entry was removed
--           0  the key is not a queue
--          -1  the entry was missing, or its lease had ended

local foreign = 0
include '../includes/read_queue.lua'
local mine = old:find(me .. ' ', 1, true)
local new = mine and old:sub(1, mine - 1) .. old:sub(mine + LINE_BYTES) or old
include '../includes/write_queue.lua'
return mine and ends(old, mine) >= now and 1 or -1
