-- Ends the script if this master may have lost keys, or has no fencing counter.
--
-- Sets    found[3]   the fencing counter
-- Errors  UNCOUNTED  if there is no counter; and those of guard.lua

include 'guard.lua'
if not found[3] then return redis.error_reply('UNCOUNTED the count was lost') end
