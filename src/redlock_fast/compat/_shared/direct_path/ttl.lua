-- Reads the ttl of a lock's key if it holds our token. Changes nothing.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token
--
-- Replies  the key's PTTL, or 0 if the key holds another string or does not exist

return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('pttl', KEYS[1]) or 0
