-- Deletes a lock, and wakes the waiters of both python-redis-lock and redlock_fast.
--
-- Needs  KEYS[1]  the lock's key
--        KEYS[2]  the signal list, on which python-redis-lock waits
--        ARGV[2]  the list's ttl in ms
-- Sets   deleted  1 if the lock's key existed, or else 0

local deleted = redis.call('DEL', KEYS[1])
redis.call('DEL', KEYS[2])
redis.call('RPUSH', KEYS[2], 1)
redis.call('PEXPIRE', KEYS[2], ARGV[2])
redis.pcall('PUBLISH', KEYS[1] .. CHANNEL, '')
