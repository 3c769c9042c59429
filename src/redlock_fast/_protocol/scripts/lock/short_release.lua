-- A shorter release.lua, for a drop-in that uses EVAL for every release, where length costs time.
-- That is why its names are short and it has few spaces.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token, without a label
--
-- Replies  1  the key was deleted
--          0  the key holds something else, has another type, or does not exist

-- v is the key's value, false, or an error. c is the channel of the waiting clients.
local v,c=redis.pcall('get',KEYS[1]),KEYS[1]..CHANNEL

-- Stop unless the value is our token, alone or followed by a label.
if v~=ARGV[1] and
  tostring(v):sub(1,LABEL_END)~=ARGV[1]..LABEL
  -- Errors other than WRONGTYPE, such as NOPERM, are returned to the client unchanged.
  then return type(v)=='table' and not v.err:find('WRONGTYPE') and v or 0 end

redis.call('del',KEYS[1])
-- Publish unless the channel is known to have no subscriber.
if redis.pcall('pubsub','numsub',c)[2]~=0 then redis.pcall('publish',c,'') end return 1
