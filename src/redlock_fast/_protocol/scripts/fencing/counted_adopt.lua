-- Adopts a lock as lock/adopt.lua does, and then increments the fencing counter.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token, with the new label, if any
-- ARGV[2]  the new ttl in ms
-- ARGV[3]  a minimum for the counter's new value
--
-- Replies  1 or more  the counter's new value
--           0         the key holds something else, or has another type
--          -1         there is no such key
-- Errors   those of includes/require_counter.lua

include '../includes/require_counter.lua'
include '../includes/require_token.lua'
include '../includes/relabel.lua'
redis.call('pexpire', KEYS[1], ARGV[2])
include '../includes/increment_counter.lua'
