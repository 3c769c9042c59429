-- Acquires a lock, and then increments the fencing counter.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token, with its label, if any
-- ARGV[2]  the ttl in ms
-- ARGV[3]  a minimum for the counter's new value
--
-- Replies  the counter's new value, or nil if the key exists
-- Errors   those of includes/require_counter.lua

include '../includes/require_counter.lua'
if not redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2]) then return false end
include '../includes/increment_counter.lua'
