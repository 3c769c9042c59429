-- Deletes a lock's key if it holds our token, and notifies the waiting clients.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token; labels are ignored, both here and in the key
-- ARGV[2]  when to publish: 1 always, 2 never; if absent, if the channel has a subscriber
--
-- Replies   1  the key was deleted
--           2    the same, and a waiting client got the message
--          more  1 or 2, plus the commands that the server refused; see includes/notify.lua
--           0    the key holds something else, or has another type, and was left alone
--          -1    there is no such key

include '../includes/require_token.lua'
redis.call('del', KEYS[1])
include '../includes/notify.lua'
