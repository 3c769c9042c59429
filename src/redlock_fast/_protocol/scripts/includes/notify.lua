-- Tells the waiting clients that the lock is free, and ends the script.
--
-- Needs    KEYS[1]  the lock's key; the channel is its name followed by CHANNEL
--          ARGV[2]  PUBLISH_ALWAYS or PUBLISH_NEVER; if absent, it publishes only to a subscriber
-- Replies  1, or 2 if a client got the message; plus 4 times the sum of these bits:
--            NO_NUMSUB       the server refused NUMSUB
--            PUBLISH_DENIED  the ACL forbids PUBLISH on this channel
--            PUBLISH_FAILED  PUBLISH itself failed

local channel, blind = KEYS[1] .. CHANNEL, 0
if not ARGV[2] then
  -- Unlike PUBLISH, NUMSUB counts no pattern subscribers, and sends nothing to replicas or across
  -- a cluster.
  local subscribers = redis.pcall('pubsub', 'numsub', channel)[2]
  if subscribers == 0 then return 1 end
  if not subscribers then blind = NO_NUMSUB end
elseif ARGV[2] == PUBLISH_NEVER then
  return 1
end

include 'publish.lua'
local reply = publish(channel, '') and 2 or 1
return reply + 4 * (refused + blind)
