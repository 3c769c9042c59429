-- Deletes a lock if our id holds it, and wakes python-redis-lock's waiters if the ACL allows that.
-- The fast path runs it through the user's client, in place of redis-py's release script.
--
-- KEYS[1]  the lock's key
-- KEYS[2]  the signal list
-- ARGV[1]  our id
-- ARGV[2]  the list's ttl in ms
--
-- Replies  1  the lock was deleted; as in redis-py, 1 is success
--          0  the id does not hold the lock

if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
redis.pcall('DEL', KEYS[2])
redis.pcall('RPUSH', KEYS[2], 1)
redis.pcall('PEXPIRE', KEYS[2], ARGV[2])
return 1
