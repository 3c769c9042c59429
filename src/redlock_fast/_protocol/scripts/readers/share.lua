-- Acquires a read lock, unless a writer has the key.
--
-- KEYS[1]  the lock's key; includes/read_readers.lua has its format
-- ARGV[1]  our token
-- ARGV[2]  the ttl in ms
--
-- Replies, as `SET NX` does
--          OK   our token was added
--          nil  the key is not a set of readers, or our token already has a lease

local foreign = false
include '../includes/read_readers.lua'
if mine then return false end

-- Scripts are not rolled back, so a refused command must fail before a reader is added without a
-- matching expiry. This ZADD changes nothing. It comes first because a server that is out of memory
-- checks only a script's first write.
redis.call('zadd', key, 'xx', -1, READERS_MARK)
local lease = math.max(longest() or 0, now + ARGV[2])
expire_with(lease)
if redis.call('zadd', key, -1, READERS_MARK, now + ARGV[2], me) == 2 then
  -- The mark was added too, so the key is new and has no expiry yet.
  expire_with(lease)
end

-- Remove the readers whose leases have ended.
redis.call('zremrangebyscore', key, 0, now - 1)
return redis.status_reply('OK')
