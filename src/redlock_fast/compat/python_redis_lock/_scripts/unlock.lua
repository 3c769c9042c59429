-- Deletes a lock if our id holds it, and wakes its waiters.
--
-- KEYS[1]  the lock's key
-- KEYS[2]  the signal list
-- ARGV[1]  our id
-- ARGV[2]  the list's ttl in ms
--
-- Replies  0  the lock was deleted; as in the original, 0 is success
--          1  the id does not hold the lock

if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 1 end
include 'includes/delete.lua'
return 0
