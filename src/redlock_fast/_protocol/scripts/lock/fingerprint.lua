-- Hashes the token in a lock's key, to tell the holders of any library apart. Changes nothing.
--
-- The reply is a number because Kvrocks sends a script's status as a bulk string.
--
-- KEYS[1]  the lock's key
--
-- Replies  2 or more  the hash of the value's first TOKEN_LENGTH bytes
--           1         the key is not a string
--          -1         there is no such key

local held, hash = redis.pcall('get', KEYS[1]), 0
if not held then return -1 end
if type(held) == 'table' then
  return string.find(held.err, 'WRONGTYPE', 1, true) and 1 or held
end
for i = 1, math.min(#held, TOKEN_LENGTH) do
  hash = (hash * 257 + held:byte(i)) % 2147483647
end
return hash + 2
