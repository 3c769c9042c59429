-- Raises the ttl of a lock's key if it holds our token, but never shortens it.
--
-- That needs PEXPIRE GT (Redis 7) or permission for PTTL. With neither, it behaves as extend.lua.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token; labels are ignored, both here and in the key
-- ARGV[2]  the least ttl in ms
--
-- Replies   1  the key now lasts at least that long
--           0  the key holds something else, or has another type
--          -1  there is no such key
-- Errors   those of includes/confirm_token.lua

include '../includes/confirm_token.lua'
if type(redis.pcall('pexpire', KEYS[1], ARGV[2], 'gt')) == 'number' then return 1 end

-- The server has refused GT. PTTL is -1 for a key that never expires.
local left = tonumber(redis.pcall('pttl', KEYS[1])) or 0
if left == -1 or left > tonumber(ARGV[2]) then return 1 end
return redis.call('pexpire', KEYS[1], ARGV[2])
