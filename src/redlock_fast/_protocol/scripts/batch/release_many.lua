-- Deletes each key that holds its token, and notifies the waiting clients.
--
-- KEYS[i]      a lock's key
-- ARGV[1]      PUBLISH_IF_SUBSCRIBED, PUBLISH_ALWAYS or PUBLISH_NEVER
-- ARGV[i + 1]  the token for KEYS[i]; labels are ignored, both here and in the key
--
-- Replies  a status with a character for each key:
--            1  the key was deleted
--            2  the same, and a waiting client got the message
--            0  the key holds another string
--            -  there is no such key, or it has another type, for which lock/release.lua replies 0
--          and then a digit, the sum of the bits of the refused commands; see includes/notify.lua

local keys, argv = KEYS, ARGV
local results = redis.call('mget', unpack(keys))

-- Collect the n keys that hold their tokens, each with its place in KEYS and its channel.
local owned, places, channels, n, blind = {}, {}, {}, 0, 0
for i = 1, #keys do
  local held, ours = results[i], argv[i + 1]
  include '../includes/same_token.lua'
  if same then
    local key = keys[i]
    n = n + 1
    results[i] = '1'
    owned[n], places[n], channels[n] = key, i, key .. CHANNEL
  else
    results[i] = held and '0' or '-'
  end
end

if n > 0 and redis.call('del', unpack(owned)) < n then
  -- Of two releases of one lock, only the first succeeds.
  local seen = {}
  for j = 1, n do
    if seen[owned[j]] then results[places[j]] = '-' end
    seen[owned[j]] = true
  end
end

include '../includes/publish.lua'
if n > 0 and argv[1] ~= PUBLISH_NEVER then
  -- NUMSUB replies each channel and its count. Without a count, the message is published.
  local counts = argv[1] == PUBLISH_IF_SUBSCRIBED
    and redis.pcall('pubsub', 'numsub', unpack(channels)) or {}
  if counts.err then blind = NO_NUMSUB end
  for j = 1, n do
    if counts[2 * j] ~= 0 and results[places[j]] == '1' and publish(channels[j], '') then
      results[places[j]] = '2'
    end
  end
end
-- 48 is the code of the digit 0.
return {ok = table.concat(results) .. string.char(48 + refused + blind)}
