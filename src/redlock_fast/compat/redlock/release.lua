-- Deletes a lock's key if it holds our token. This is the public `redlock.RELEASE_LUA_SCRIPT`, for
-- programs that run it themselves. The drop-in uses _protocol/scripts/lock/release.lua.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token
--
-- Replies  1  the key was deleted
--          0  the key holds another string, or does not exist

return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0
