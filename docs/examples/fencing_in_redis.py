"""Stores a value in Redis, and rejects the writes of a lock's earlier holders.

The value and the largest fencing token so far are two fields of one hash. `db` is a redis-py
client, and `fence` is `lock.fence`. See "Quarantine and fencing tokens" in the manual.
"""

from redis import Redis

# A script makes the comparison and the write one step.
UPDATE = """
if tonumber(redis.call('HGET', KEYS[1], 'fence') or 0) > tonumber(ARGV[1]) then
  return 0
end
redis.call('HSET', KEYS[1], 'fence', unpack(ARGV))
return 1
"""


def load(db: Redis, name: str, fence: int) -> bytes | str | None:
    """Store the fencing token, so that no earlier holder can write, and return the value."""
    db.eval(UPDATE, 1, name, fence)
    return db.hget(name, "value")


def save(db: Redis, name: str, value: bytes | str | int, fence: int) -> bool:
    """Write the value. Return False instead if a later holder has called `load` or `save`."""
    return db.eval(UPDATE, 1, name, fence, "value", value) == 1
