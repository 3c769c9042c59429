-- Deletes all locks whose keys begin with PREFIX, whoever holds them, and wakes their waiters.
--
-- KEYS     unused
-- ARGV[1]  unused
-- ARGV[2]  the ttl of the signal lists in ms
--
-- Replies  nil

for _, key in ipairs(redis.call('KEYS', PREFIX .. '*')) do
  -- The key of a wait queue has the same prefix, but is no lock.
  if key:sub(-#QUEUE) ~= QUEUE then
    -- The included file reads its keys from KEYS.
    local KEYS = {key, SIGNAL_PREFIX .. key:sub(#PREFIX + 1)}
    include 'includes/delete.lua'
  end
end
