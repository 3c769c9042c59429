"""The key prefix and the Lua scripts of the drop-in for python-redis-lock."""

from __future__ import annotations

from redlock_fast._protocol.scripts import CHANNEL, QUEUE

PREFIX = "lock:"

# These scripts keep the original's interface, because programs may assign their own. KEYS: the
# lock, the signal list. ARGV: the id, a duration. Results: 0 for success, 1 if the id does not hold
# the lock, 2 if the lock has no expiry. A reset returns 1 if it has deleted a lock.
_IF_HELD = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 1 end "
_DELETE = (
    "local deleted = redis.call('DEL', KEYS[1]) "
    "redis.call('DEL', KEYS[2]) redis.call('RPUSH', KEYS[2], 1) "
    "redis.call('PEXPIRE', KEYS[2], ARGV[2]) "
    f"redis.pcall('PUBLISH', KEYS[1] .. '{CHANNEL.decode()}', '') "
)
UNLOCK = f"{_IF_HELD}{_DELETE}return 0"
RESET = f"{_DELETE}return deleted"
EXTEND = (
    f"{_IF_HELD}if redis.call('PTTL', KEYS[1]) == -1 then return 2 end "
    "redis.call('PEXPIRE', KEYS[1], math.ceil(ARGV[2] * 1000)) return 0"
)
RESET_ALL = (
    f"for _, key in ipairs(redis.call('KEYS', '{PREFIX}*')) do "
    f"if key:sub(-{len(QUEUE)}) ~= '{QUEUE.decode()}' then "
    f"local KEYS = {{key, 'lock-signal:' .. key:sub({len(PREFIX) + 1})}} {_DELETE}end end"
)
