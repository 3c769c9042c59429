-- Releases our read lock. The last reader deletes the key, and notifies the waiting clients.
--
-- KEYS[1]  the lock's key; includes/read_readers.lua has its format
-- ARGV[1]  our token
-- ARGV[2]  PUBLISH_ALWAYS or PUBLISH_NEVER; if absent, it publishes only to a subscriber
--
-- Replies   1    our token was removed, and the key too if we were the last reader
--           2    the key was deleted, and a waiting client got the message
--          more  1 or 2, plus 4 times the bits of the refused commands; see includes/notify.lua
--           0    the key is not a set of readers
--          -1    there is no such key, or our lease is missing or has ended

include '../includes/require_reader.lua'
redis.call('zrem', key, me)

-- The key stays while another reader's lease lasts.
local lease = longest()
if lease >= now then
  expire_with(lease)
  return 1
end
redis.call('del', key)
-- This also returns the reply.
include '../includes/notify.lua'
