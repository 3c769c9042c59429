-- Ends the script if this master may have lost keys. handshake/greet.lua explains the quarantine.
--
-- Sets    found        the values of the three keys below; found[3] is the fencing counter
-- Errors  QUARANTINED  in a quarantine, with the ms that are left of it
--         UNMARKED     if RUN_KEY is missing

local found = redis.call('mget', RUN_KEY, QUARANTINE_KEY, COUNT_KEY)
if found[2] then
  local left = redis.call('pttl', QUARANTINE_KEY)
  return redis.error_reply('QUARANTINED ' .. left .. ' ms')
end
if not found[1] then return redis.error_reply('UNMARKED all keys were lost') end
