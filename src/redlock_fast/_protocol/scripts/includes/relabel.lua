-- Replaces the label of a key that holds our token by ours, unless the server is out of memory.
--
-- Needs  held, ours  from require_token.lua

if held ~= ours then redis.pcall('set', KEYS[1], ours, 'xx', 'keepttl') end
