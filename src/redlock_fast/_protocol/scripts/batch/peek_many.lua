-- Tells which keys seem to be free, as a hint. Compares no tokens, and changes nothing.
--
-- KEYS[i]  a lock's key
-- ARGV     unused
--
-- Replies  a status with a character for each key:
--            0  the key holds a string
--            1  there is no such key, or it has another type
--          and then 0, where release_many.lua has its refusals
--
-- The other batches reply "-" in the second case. The client would check each "-" with a command of
-- its own, which a hint is not worth.

local results = redis.call('mget', unpack(KEYS))
for i = 1, #results do results[i] = results[i] and '0' or '1' end
return {ok = table.concat(results) .. '0'}
