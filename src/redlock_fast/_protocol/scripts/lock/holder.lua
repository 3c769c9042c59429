-- Describes the holder of a lock, without revealing its token. Changes nothing.
--
-- KEYS[1]  the lock's key
--
-- Replies  -1 if there is no such key, or else the status "PTTL ID", followed by the label, if any
--            PTTL  the key's ttl in ms, or -2 if that command is refused
--            ID    tells holders apart: the end of a token of ours, "readers", or "other"

local held, id = redis.pcall('get', KEYS[1]), nil
if not held then return -1 end
if type(held) == 'table' then
  if not string.find(held.err, 'WRONGTYPE', 1, true) then return held end
  held = ''
  if tonumber(redis.pcall('zscore', KEYS[1], READERS_MARK) or 0) == -1 then
    -- The label is that of the reader with the longest lease.
    held, id = redis.pcall('zrange', KEYS[1], -1, -1)[1] or '', 'readers'
  end
end

local token, label = held:sub(1, 512):match(LABELLED_TOKEN)
if not token or #token ~= TOKEN_LENGTH then token, label = held, '' end
id = id or #token == TOKEN_LENGTH and token:sub(-8):match('^%x+$') or 'other'

local left = redis.pcall('pttl', KEYS[1])
if type(left) ~= 'number' then left = -2 end
return {ok = string.format('%.0f %s%s', left, id, label)}
