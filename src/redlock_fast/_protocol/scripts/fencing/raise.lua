-- Raises the fencing counter, if a lock's key holds our token. It never lowers the counter.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token; labels are ignored, both here and in the key
-- ARGV[2]  the least value of the counter
--
-- Replies   1  the counter now has at least that value
--           0  the key holds something else, or has another type
--          -1  there is no such key
-- Errors   those of includes/guard.lua; and Lua's own if there is no counter

include '../includes/guard.lua'
include '../includes/require_token.lua'
if tonumber(found[3]) < tonumber(ARGV[2]) then
  redis.call('set', COUNT_KEY, ARGV[2])
end
return 1
