-- Notifies the waiting clients as release.lua does, if the lock's key is gone. Changes nothing.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  unused
-- ARGV[2]  PUBLISH_ALWAYS or PUBLISH_NEVER; if absent, it publishes only to a subscriber
--
-- Replies  1 or more  there is no such key; see includes/notify.lua
--          0          the key exists, or cannot be read

if redis.pcall('get', KEYS[1]) then return 0 end
include '../includes/notify.lua'
