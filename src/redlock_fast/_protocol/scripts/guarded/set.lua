-- Acquires a lock, unless this master may have lost keys. Clients whose quarantine is turned off
-- send the same SET without a script.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token, with its label, if any
-- ARGV[2]  the ttl in ms
--
-- Replies  OK   the key was set
--          nil  the key exists
-- Errors   those of includes/guard.lua

include '../includes/guard.lua'
return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2])
