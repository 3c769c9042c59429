-- Deletes a lock's key if it holds our token, and notifies the waiting clients.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token; labels are ignored, both here and in the key
-- ARGV[2]  PUBLISH_ALWAYS or PUBLISH_NEVER; if absent, it publishes only to a subscriber
--
-- Replies   1  the key was deleted
--           2    the same, and a waiting client got the message
--          more  1 or 2, plus 4 times the bits of the refused commands; see includes/notify.lua
--           0    the key holds something else, or has another type, and was left alone
--          -1    there is no such key
--
-- `include` inserts a file, whose `return` ends the whole script. Names in capitals, other than
-- KEYS and ARGV, are constants of ../__init__.py. ../loader.py replaces both in the sent text.

include '../includes/require_token.lua'
redis.call('del', KEYS[1])
-- This also returns the reply.
include '../includes/notify.lua'
