-- Sets the ttl of a lock if our id holds it.
--
-- KEYS[1]  the lock's key
-- KEYS[2]  unused
-- ARGV[1]  our id
-- ARGV[2]  the new ttl in seconds
--
-- Replies  0  the ttl was set
--          1  the id does not hold the lock
--          2  the lock has no expiry

if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 1 end
if redis.call('PTTL', KEYS[1]) == -1 then return 2 end
redis.call('PEXPIRE', KEYS[1], math.ceil(ARGV[2] * 1000))
return 0
