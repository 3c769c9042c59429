-- Publishes messages without ever failing the script.
--
-- Sets  publish(channel, message)  returns whether a client got the message
--       refused                    0 at first
--                                  PUBLISH_DENIED if an ACL check has denied PUBLISH in advance,
--                                    which leaves nothing in ACL LOG (Redis 7 and later)
--                                  PUBLISH_FAILED if PUBLISH itself has failed; nothing more is
--                                    published then

local refused = 0
local function publish(channel, message)
  if refused == PUBLISH_FAILED then return false end
  local checked, allowed = pcall(redis.acl_check_cmd, 'publish', channel, message)
  if checked and not allowed then
    refused = PUBLISH_DENIED
    return false
  end
  local heard = redis.pcall('publish', channel, message)
  if type(heard) ~= 'number' then
    refused = PUBLISH_FAILED
    return false
  end
  return heard > 0
end
