-- Reads the start of a key's value, with only the permissions of a lock. Changes nothing.
--
-- KEYS[1]  the key
-- ARGV[1]  the most bytes to return
--
-- Replies  those bytes, or nil if there is no such key
-- Errors   those of GET, such as WRONGTYPE

local value = redis.pcall('get', KEYS[1])
if type(value) == 'string' then return value:sub(1, ARGV[1]) end
return value
