-- Reads the server's clock.
--
-- Sets  clock()  returns the Unix time in ms

local function clock()
  local time = redis.call('time')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end
