-- Increments the fencing counter, and ends the script.
--
-- Needs    found[3]  from require_counter.lua
--          ARGV[3]   a minimum for the new value
-- Replies  the new value

local count = math.max(found[3] + 1, tonumber(ARGV[3]))
redis.call('set', COUNT_KEY, count)
return count
