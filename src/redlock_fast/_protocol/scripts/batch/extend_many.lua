-- Sets the ttl of each key that holds its token. That may shorten the ttl.
--
-- KEYS[i]          a lock's key
-- ARGV[1]          unused
-- ARGV[2 * i]      the token for KEYS[i]; labels are ignored, both here and in the key
-- ARGV[2 * i + 1]  its new ttl in ms
--
-- Replies  a status with a character for each key:
--            1  the ttl was set
--            0  the key holds another string
--            -  there is no such key, or it has another type
--          and then 0, where release_many.lua has its refusals

local keys, argv, call = KEYS, ARGV, redis.call
local results = call('mget', unpack(keys))
for i = 1, #keys do
  local held, ours = results[i], argv[2 * i]
  include '../includes/same_token.lua'
  if same then
    results[i] = call('pexpire', keys[i], argv[2 * i + 1]) == 1 and '1' or '-'
  else
    results[i] = held and '0' or '-'
  end
end
return {ok = table.concat(results) .. '0'}
