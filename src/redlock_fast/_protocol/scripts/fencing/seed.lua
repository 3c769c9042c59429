-- Sets the fencing counter if the master has none.
--
-- KEYS[1]  COUNT_KEY
-- ARGV[1]  unused
-- ARGV[2]  the counter's value
--
-- Replies  1
-- Errors   those of includes/guard.lua

include '../includes/guard.lua'
redis.call('set', KEYS[1], ARGV[2], 'nx')
return 1
