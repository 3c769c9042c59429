-- Wakes a waiting caller of python-redis-lock, by leaving one element in its list.
--
-- KEYS[1]  the list that those callers wait on
-- ARGV[1]  the list's ttl in ms
--
-- Replies  1

redis.call('del', KEYS[1])
redis.call('rpush', KEYS[1], 1)
redis.call('pexpire', KEYS[1], ARGV[1])
return 1
