-- The wait queue's three scripts as version 0.2.0 sends them. Never edit them.
-- test_beside_older_clients.py splits this file at the scripts' names: NUMBER, JOIN and LEAVE.
-- NUMBER
local key, me = KEYS[1], ARGV[1]
local value = redis.pcall('get', key)
local old, expiry = '', 0
if type(value) == 'table' then
  return string.find(value.err, 'WRONGTYPE', 1, true) and 1 or value
elseif value then
  expiry = #value % 55 == 33 and tonumber(value:match('^redlock_fast:queue (%d+)\n') or '')
  if not expiry then return 1 end
  old = value:sub(34)
end
local time = redis.call('time')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function ends(lines, at) return tonumber(lines:sub(at + 41, at + 53)) end
for at = #old - 54, 1, -55 do
  if ends(old, at) >= now then return old:sub(at, at + 14) + 1 end
end
return 1
-- JOIN
if #ARGV[1] ~= 40 then return redis.error_reply('ERR malformed queue entry') end
local key, me = KEYS[1], ARGV[1]
local value = redis.pcall('get', key)
local old, expiry = '', 0
if type(value) == 'table' then
  return string.find(value.err, 'WRONGTYPE', 1, true) and 1 or value
elseif value then
  expiry = #value % 55 == 33 and tonumber(value:match('^redlock_fast:queue (%d+)\n') or '')
  if not expiry then return 1 end
  old = value:sub(34)
end
local time = redis.call('time')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function ends(lines, at) return tonumber(lines:sub(at + 41, at + 53)) end
local mine = old:find(me .. ' ', 1, true)
local new = mine and old:sub(1, mine - 1) .. old:sub(mine + 55) or old
if mine == 1 then
  new = new:gsub('%x+ (%d+)\n', function(ms) return tonumber(ms) < now and '' end)
end
local function precedes(at)
  local order = me:sub(1, 15) - new:sub(at, at + 14)
  for i = 16, 40 do
    if order ~= 0 then break end
    order = me:byte(i) - new:byte(at + i - 1)
  end
  return order < 0
end
local place = mine or #new + 1
while place > 1 and precedes(place - 55) do place = place - 55 end
local line = string.format('%s %013.0f\n', me, now + ARGV[2])
new = new:sub(1, place - 1) .. line .. new:sub(place)
expiry = math.max(expiry, now + ARGV[2])
local function front(lines, since)
  local found, at = '', 1
  while at < #lines do
    if ends(lines, at) >= since then
      local exclusive = lines:sub(at + 39, at + 39) == '1'
      if exclusive and found ~= '' then break end
      found = found .. lines:sub(at, at + 54)
      if exclusive then return found, at + 55 end
    end
    at = at + 55
  end
  return found, at
end
local eligible, rest = front(new, now)
if eligible ~= '' then
  local head = string.format('redlock_fast:queue %013.0f\n', expiry)
  redis.call('psetex', key, expiry - now + 1, head .. eligible .. new:sub(rest))
elseif value then
  redis.call('del', key)
end
local refused = 0
local function publish(channel, message)
  if refused == 4 then return false end
  local checked, allowed = pcall(redis.acl_check_cmd, 'publish', channel, message)
  if checked and not allowed then refused = 2 return false end
  local heard = redis.pcall('publish', channel, message)
  if type(heard) ~= 'number' then refused = 4 return false end
  return heard > 0
end
local woken = front(old, 0)
for at = 1, #eligible, 55 do
  local entry = eligible:sub(at, at + 39)
  if entry ~= me and not woken:find(entry, 1, true) then
    local channel = key .. ':' .. entry:sub(16, 39) .. ':released'
    publish(channel, entry)
  end
end
return eligible:find(me, 1, true) and 1 or 0
-- LEAVE
local key, me = KEYS[1], ARGV[1]
local value = redis.pcall('get', key)
local old, expiry = '', 0
if type(value) == 'table' then
  return string.find(value.err, 'WRONGTYPE', 1, true) and 0 or value
elseif value then
  expiry = #value % 55 == 33 and tonumber(value:match('^redlock_fast:queue (%d+)\n') or '')
  if not expiry then return 0 end
  old = value:sub(34)
end
local time = redis.call('time')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function ends(lines, at) return tonumber(lines:sub(at + 41, at + 53)) end
local mine = old:find(me .. ' ', 1, true)
local new = mine and old:sub(1, mine - 1) .. old:sub(mine + 55) or old
local function front(lines, since)
  local found, at = '', 1
  while at < #lines do
    if ends(lines, at) >= since then
      local exclusive = lines:sub(at + 39, at + 39) == '1'
      if exclusive and found ~= '' then break end
      found = found .. lines:sub(at, at + 54)
      if exclusive then return found, at + 55 end
    end
    at = at + 55
  end
  return found, at
end
local eligible, rest = front(new, now)
if eligible ~= '' then
  local head = string.format('redlock_fast:queue %013.0f\n', expiry)
  redis.call('psetex', key, expiry - now + 1, head .. eligible .. new:sub(rest))
elseif value then
  redis.call('del', key)
end
local refused = 0
local function publish(channel, message)
  if refused == 4 then return false end
  local checked, allowed = pcall(redis.acl_check_cmd, 'publish', channel, message)
  if checked and not allowed then refused = 2 return false end
  local heard = redis.pcall('publish', channel, message)
  if type(heard) ~= 'number' then refused = 4 return false end
  return heard > 0
end
local woken = front(old, 0)
for at = 1, #eligible, 55 do
  local entry = eligible:sub(at, at + 39)
  if entry ~= me and not woken:find(entry, 1, true) then
    local channel = key .. ':' .. entry:sub(16, 39) .. ':released'
    publish(channel, entry)
  end
end
return mine and ends(old, mine) >= now and 1 or -1
