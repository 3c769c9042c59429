-- Reads the set of a lock's readers.
--
-- It is stored in the lock's own key, so `SET NX` of a writer fails while there are readers. It is
-- a sorted set of tokens, scored with the ends of their leases by the server's clock. The key
-- expires with the longest lease, and is deleted with the last reader. The member READERS_MARK has
-- the score -1. A key that lacks this mark is foreign, and is never changed.
--
-- Needs    KEYS[1]             the lock's key
--          ARGV[1]             our token with its label, if any; a member must equal all of it
--          foreign             the script's reply for a foreign key
-- Sets     key, me             KEYS[1] and ARGV[1]
--          now                 the time, on the scale of the scores
--          mine                whether our token has a lease that has not ended
--          longest()           returns the highest score
--          expire_with(lease)  makes the key expire just after a lease that ends at this time
-- Replies  `foreign`           if the key is not a set of readers

local key, me = KEYS[1], ARGV[1]
local function score(member) return tonumber(redis.call('zscore', key, member) or 0) end
local kind = redis.call('type', key).ok
if kind ~= 'none' and (kind ~= 'zset' or score(READERS_MARK) ~= -1) then return foreign end

include 'clock.lua'
-- Before Redis 7.2 the clock runs during a script. This repeats an action until it has begun and
-- ended in the same millisecond, and returns that time and the result. If it gives up, the timing
-- error can only lengthen leases.
local function within_ms(action)
  local time, began, result = clock()
  for _ = 1, 5 do
    began, result = time, action(time)
    time = clock()
    if time == began then break end
  end
  return time, result
end
local function longest() return tonumber(redis.call('zrange', key, -1, -1, 'withscores')[2]) end

-- The time is derived from the key's ttl: a Cluster may move the key to a node with another clock.
-- The key expires 1 ms after the longest lease, and `expire_with` keeps it so when that changes.
local time, left = within_ms(function() return redis.call('pttl', key) end)
local now, last = time, left >= 0 and longest()
if last then now = math.max(last + 1 - left, left == 0 and time or 0) end
local mine = score(me) >= now
local function expire_with(lease)
  if lease == last then return end
  within_ms(function(later) redis.call('pexpire', key, lease + 1 - now - (later - time)) end)
end
