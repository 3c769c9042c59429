"""The Lua scripts that run on the masters, as constant texts, and their SHA-1.

`EVALSHA` identifies a script by its SHA-1, and a test checks these hashes against a real server.
Names, tokens and times are passed as KEYS and ARGV, so a master caches only one entry per script.

Scripts compare the token on the server, so a foreign value of any size is never transferred. They
touch only their KEYS and the quarantine's keys. RELEASE also publishes on a channel that is named
after the key, if that is permitted. Scripts for one key reply:

    1   the key held our token (and was deleted, extended, or only checked)
    2   RELEASE: the same, and other clients wait for the lock (for larger ones see NOTIFY)
    0   the key holds something else (also a key of another type: `pcall` and WRONGTYPE)
   -1   there is no such key
"""

from __future__ import annotations

from hashlib import sha1
from typing import Final, NamedTuple


class Script(NamedTuple):
    """One script: what `EVAL` sends, and the hash that `EVALSHA` sends."""

    text: bytes
    sha: bytes


def script(*lines: str) -> Script:
    """The script that consists of these lines."""
    text = "\n".join(lines).encode("ascii")
    return Script(text, sha1(text, usedforsecurity=False).hexdigest().encode("ascii"))


# A key's value is a token, optionally followed by a label; see `_locking.label`.
TOKEN_LENGTH: Final = 40
LABEL: Final = b" since="


def _labelled(value: str) -> str:
    """A Lua condition: does this string have a label?"""
    return f"{value}:sub({TOKEN_LENGTH + 1}, {TOKEN_LENGTH + len(LABEL)}) == '{LABEL.decode()}'"


def _same(held: str, ours: str) -> str:
    """A Lua condition: do `held` and `ours` contain the same token, ignoring their labels?"""
    ends = [f"{each}:sub({TOKEN_LENGTH + 1}) == '' or {_labelled(each)}" for each in (held, ours)]
    return (
        f"({held} == {ours} or type({held}) == 'string' and "
        f"{held}:sub(1, {TOKEN_LENGTH}) == {ours}:sub(1, {TOKEN_LENGTH}) and "
        f"({ends[0]}) and ({ends[1]}))"
    )


def _compared(action: str) -> tuple[str, ...]:
    """Return Lua lines that run `action` if the key holds our token, and else reply 0 or -1."""
    # Errors other than WRONGTYPE, such as NOPERM, are returned to the client unchanged.
    return (
        "local held = redis.pcall('get', KEYS[1])",
        f"if {_same('held', 'ARGV[1]')} then {action} end",
        "if type(held) == 'table' and held.err then",
        "  if string.find(held.err, 'WRONGTYPE', 1, true) then return 0 end",
        "  return held",
        "end",
        "if held then return 0 end",
        "return -1",
    )


# Releases are published on the channel that has the lock's name plus this suffix.
CHANNEL: Final = b":released"
_CHANNEL = CHANNEL.decode()
# Defines `publish`, which returns whether a client got the message. It sets `refused` to 2 if an
# ACL check denies PUBLISH in advance, which leaves nothing in ACL LOG (Redis 7 and later). If
# PUBLISH itself fails, `refused` is 4, and nothing more is published.
PUBLISH: Final = """\
local refused = 0
local function publish(channel, message)
  if refused == 4 then return false end
  local checked, allowed = pcall(redis.acl_check_cmd, 'publish', channel, message)
  if checked and not allowed then refused = 2 return false end
  local heard = redis.pcall('publish', channel, message)
  if type(heard) ~= 'number' then refused = 4 return false end
  return heard > 0
end"""
# The end of a release script, which notifies waiters. Without ARGV[2] it publishes if the channel
# has a subscriber: unlike PUBLISH, NUMSUB counts no pattern subscribers, and sends nothing to
# replicas or across a cluster. ARGV[2] is 1 to publish always, 2 never. Replies 1, or 2 if a client
# got the message, plus 4 times the sum of the `Refusal` bits: 1 if the server refused NUMSUB, 2 if
# the ACL forbids PUBLISH on this channel, and 4 if PUBLISH itself failed.
NOTIFY: Final = (
    f"local channel, blind = KEYS[1] .. '{_CHANNEL}', 0",
    "if not ARGV[2] then",
    "  local subscribers = redis.pcall('pubsub', 'numsub', channel)[2]",
    "  if subscribers == 0 then return 1 end",
    "  if not subscribers then blind = 1 end",
    "elseif ARGV[2] == '2' then return 1 end",
    PUBLISH,
    "local reply = publish(channel, '') and 2 or 1",
    "return reply + 4 * (refused + blind)",
)
# KEYS[1] resource, ARGV[1] token
RELEASE: Final = script(*_compared("\n".join(("redis.call('del', KEYS[1])", *NOTIFY))))
# KEYS[1] resource. Notifies waiters as RELEASE does if the key is gone, and changes nothing.
ANNOUNCE: Final = script("if redis.pcall('get', KEYS[1]) then return 0 end", *NOTIFY)
# A shorter RELEASE, for a drop-in that uses EVAL for every release, where length costs time.
# It replies 1 or 0.
SHORT_RELEASE: Final = script(
    f"local v,c=redis.pcall('get',KEYS[1]),KEYS[1]..'{_CHANNEL}'",
    "if v~=ARGV[1] and",
    f"tostring(v):sub(1,{TOKEN_LENGTH + len(LABEL)})~=ARGV[1]..'{LABEL.decode()}'",
    "then return type(v)=='table' and not v.err:find('WRONGTYPE') and v or 0 end",
    "redis.call('del',KEYS[1])",
    "if redis.pcall('pubsub','numsub',c)[2]~=0 then redis.pcall('publish',c,'') end return 1",
)
# KEYS[1] resource, ARGV[1] token, ARGV[2] new ttl in ms, which may shorten the key's ttl
_EXTEND = _compared("return redis.call('pexpire', KEYS[1], ARGV[2])")
EXTEND: Final = script(*_EXTEND)
# As EXTEND, but never shortens the key's ttl. That needs PEXPIRE GT (Redis 7) or permission for
# PTTL. With neither, it behaves as EXTEND.
RENEW: Final = script(
    *_compared(
        "\n"
        "  if type(redis.pcall('pexpire', KEYS[1], ARGV[2], 'gt')) == 'number' then return 1 end\n"
        "  local left = tonumber(redis.pcall('pttl', KEYS[1])) or 0\n"
        "  if left == -1 or left > tonumber(ARGV[2]) then return 1 end\n"
        "  return redis.call('pexpire', KEYS[1], ARGV[2])\n"
    )
)
# ADOPT extends the key, and replaces its label by that of ARGV[1], unless the server is full.
_TAKE_OVER = "if held ~= ARGV[1] then redis.pcall('set', KEYS[1], ARGV[1], 'xx', 'keepttl') end"
_ADOPT = _compared(f"{_TAKE_OVER} return redis.call('pexpire', KEYS[1], ARGV[2])")
ADOPT: Final = script(*_ADOPT)
# KEYS[1] resource. Replies -1, or the status "PTTL ID" and the label, if any. PTTL is -2 if that
# command is refused. ID tells holders apart: the end of our token, "readers", or "other".
_HOLDER = (
    "local held, id = redis.pcall('get', KEYS[1]), nil",
    "if not held then return -1 end",
    "if type(held) == 'table' then",
    "  if not string.find(held.err, 'WRONGTYPE', 1, true) then return held end",
    "  held = ''",
    "  if tonumber(redis.pcall('zscore', KEYS[1], 'redlock_fast') or 0) == -1 then",
    "    held, id = redis.pcall('zrange', KEYS[1], -1, -1)[1] or '', 'readers'",
    "  end",
    "end",
    f"local token, label = held:sub(1, 512):match('^(%x+)({LABEL.decode()}%d+ owner=[!-~]+)$')",
    f"if not token or #token ~= {TOKEN_LENGTH} then token, label = held, '' end",
    f"id = id or #token == {TOKEN_LENGTH} and token:sub(-8):match('^%x+$') or 'other'",
    "local left = redis.pcall('pttl', KEYS[1])",
    "if type(left) ~= 'number' then left = -2 end",
    "return {ok = string.format('%.0f %s%s', left, id, label)}",
)
HOLDER: Final = script(*_HOLDER)
# KEYS[1] resource. Replies -1, or a positive hash that tells the tokens of any library apart; 1 for
# a key of another type. It is a number because Kvrocks sends a script's status as a bulk string.
_FINGERPRINT = (
    "local held, hash = redis.pcall('get', KEYS[1]), 0",
    "if not held then return -1 end",
    "if type(held) == 'table' then",
    "  return string.find(held.err, 'WRONGTYPE', 1, true) and 1 or held",
    "end",
    f"for i = 1, math.min(#held, {TOKEN_LENGTH}) do",
    "  hash = (hash * 257 + held:byte(i)) % 2147483647",
    "end",
    "return hash + 2",
)
FINGERPRINT: Final = script(*_FINGERPRINT)
# KEYS[1] resource, ARGV[1] token; changes nothing
_LOOK = _compared("return 1")
LOOK: Final = script(*_LOOK)
# Replaces a token; idempotent. KEYS[1] resource, ARGV[1] the old and the new token, 40 bytes each
RETOKEN: Final = script(
    "local held, old, new = redis.call('get', KEYS[1]), ARGV[1]:sub(1, 40), ARGV[1]:sub(41)",
    f"if not {_same('held', 'old')} and held ~= new then return held and 0 or -1 end",
    "redis.call('set', KEYS[1], new, 'xx', 'keepttl')",
    "return 1",
)
# KEYS[1] the list that callers of python-redis-lock wait on, ARGV[1] its ttl in ms
SIGNAL: Final = script(
    "redis.call('del', KEYS[1]) redis.call('rpush', KEYS[1], 1)",
    "redis.call('pexpire', KEYS[1], ARGV[1]) return 1",
)
# Shows in a handshake whether the server allows EVAL and EVALSHA. It has no keys. Its flag
# exempts it from a pause of writes. Before Redis 7, that line is a syntax error.
EMPTY: Final = script("#!lua flags=no-writes", "return 1")

# -- quarantine ------------------------------------------------------------------------------------
# A master that may have lost keys has no vote until all of them would have expired. Only a
# connection's handshake writes the server's run ID to RUN_KEY. A different ID there shows a
# restart, which may have lost keys. If RUN_KEY is missing, all keys were lost.

RUN_KEY: Final = b"redlock_fast:run"
QUARANTINE_KEY: Final = b"redlock_fast:quarantine"
# The server's fencing counter.
COUNT_KEY: Final = b"redlock_fast:fence"
# Holds "<run ID> <replication ID>". A server that was a replica for a while keeps its run ID, and
# may get its own RUN_KEY back without the latest locks; but its replication ID changes. This is a
# separate key because older clients compare all of RUN_KEY. If such a client wrote RUN_KEY, the
# replication ID is recorded without a quarantine.
HISTORY_KEY: Final = b"redlock_fast:history"

# The handshake's script, which starts a quarantine if the server may have lost keys. KEYS are
# RUN_KEY, QUARANTINE_KEY, COUNT_KEY and HISTORY_KEY. ARGV: the run ID, the longest ttl of all
# clients (ms), the quarantine's length (ms), the initial fence counter or "", the replication ID or
# "". In a quarantine it replies -2 minus the ms left; else 1, or 2 without a fence counter.
GREET: Final = script(
    "local run, quarantine, count, history = unpack(redis.call('mget', unpack(KEYS)))",
    "local mine, present = ARGV[1] .. ' ' .. ARGV[2], ARGV[1] .. ' ' .. ARGV[5]",
    # Sentinel clients append the epoch to the replication ID; other clients ignore it. Adding an
    # epoch counts as a change, since a quarantine begun without one is too short to outlast a view.
    "local changed = ARGV[5] ~= '' and ((history or '') .. ' '):find(present .. ' ', 1, true) ~= 1",
    "local recorded = history and history:find(ARGV[1] .. ' ', 1, true) == 1",
    "if run == mine and not (changed and recorded) then",
    "  if changed then redis.call('set', KEYS[4], present) end",
    "  if quarantine then return -2 - redis.call('pttl', KEYS[2]) end",
    "  return count and 1 or 2",
    "end",
    "if run and string.match(run, '%d+$') ~= ARGV[2] then",
    "  return redis.error_reply('MAXTTL other clients have another max_ttl')",
    "end",
    "redis.call('set', KEYS[2], '1', 'px', ARGV[3])",
    "redis.call('del', KEYS[3])",
    "if ARGV[4] ~= '' then redis.call('set', KEYS[3], ARGV[4]) end",
    "redis.call('set', KEYS[1], mine)",
    "if changed then redis.call('set', KEYS[4], present) end",
    "return -2 - ARGV[3]",
)
GUARD = (
    f"local found = redis.call('mget', '{RUN_KEY.decode()}', '{QUARANTINE_KEY.decode()}', "
    f"'{COUNT_KEY.decode()}')",
    "if found[2] then",
    f"  local left = redis.call('pttl', '{QUARANTINE_KEY.decode()}')",
    "  return redis.error_reply('QUARANTINED ' .. left .. ' ms')",
    "end",
    "if not found[1] then return redis.error_reply('UNMARKED all keys were lost') end",
)
# A GUARDED_ script acts like the plain one, but fails in a quarantine or if RUN_KEY is missing.
GUARDED_SET: Final = script(
    *GUARD, "return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2])"
)
GUARDED_EXTEND: Final = script(*GUARD, *_EXTEND)
GUARDED_ADOPT: Final = script(*GUARD, *_ADOPT)
GUARDED_HOLDER: Final = script(*GUARD, *_HOLDER)
GUARDED_FINGERPRINT: Final = script(*GUARD, *_FINGERPRINT)
GUARDED_LOOK: Final = script(*GUARD, *_LOOK)

# -- many keys at once -----------------------------------------------------------------------------
# ARGV[1] is the argument of NOTIFY, 0 for none; then follow each key's arguments. The reply is a
# status with a character per key ("-" for -1, also for a key of another type), and a digit for the
# refusals of NOTIFY.

RELEASE_MANY: Final = script(
    "local keys, argv = KEYS, ARGV",
    "local results = redis.call('mget', unpack(keys))",
    "local ours, places, channels, n, blind = {}, {}, {}, 0, 0",
    "for i = 1, #keys do",
    f"  if {_same('results[i]', 'argv[i + 1]')} then",
    "    n = n + 1",
    f"    results[i], ours[n], places[n], channels[n] = '1', keys[i], i, keys[i] .. '{_CHANNEL}'",
    "  else results[i] = results[i] and '0' or '-' end",
    "end",
    # Of two releases of one lock, only the first succeeds.
    "if n > 0 and redis.call('del', unpack(ours)) < n then",
    "  local seen = {}",
    "  for j = 1, n do",
    "    if seen[ours[j]] then results[places[j]] = '-' end",
    "    seen[ours[j]] = true",
    "  end",
    "end",
    PUBLISH,
    "if n > 0 and argv[1] ~= '2' then",
    "  local counts = argv[1] == '0' and redis.pcall('pubsub', 'numsub', unpack(channels)) or {}",
    "  if counts.err then blind = 1 end",
    "  for j = 1, n do",
    "    if counts[2 * j] ~= 0 and results[places[j]] == '1' and publish(channels[j], '') then",
    "      results[places[j]] = '2'",
    "    end",
    "  end",
    "end",
    "return {ok = table.concat(results) .. string.char(48 + refused + blind)}",
)
_EXTEND_MANY = (
    "local keys, argv, call = KEYS, ARGV, redis.call",
    "local results = call('mget', unpack(keys))",
    "for i = 1, #keys do",
    f"  if {_same('results[i]', 'argv[2 * i]')} then",
    "    results[i] = call('pexpire', keys[i], argv[2 * i + 1]) == 1 and '1' or '-'",
    "  else results[i] = results[i] and '0' or '-' end",
    "end",
    "return {ok = table.concat(results) .. '0'}",
)
EXTEND_MANY: Final = script(*_EXTEND_MANY)
GUARDED_EXTEND_MANY: Final = script(*GUARD, *_EXTEND_MANY)
# Compares no tokens: "0" is a key with a string, and "1" any other. The client would check each "-"
# with a command of its own, which a hint is not worth.
_PEEK_MANY = (
    "local results = redis.call('mget', unpack(KEYS))",
    "for i = 1, #results do results[i] = results[i] and '0' or '1' end",
    "return {ok = table.concat(results) .. '0'}",
)
PEEK_MANY: Final = script(*_PEEK_MANY)
GUARDED_PEEK_MANY: Final = script(*GUARD, *_PEEK_MANY)

# -- fences ----------------------------------------------------------------------------------------

_COUNTED = (
    *GUARD,
    "if not found[3] then return redis.error_reply('UNCOUNTED the count was lost') end",
)
_COUNT = (
    "local count = math.max(found[3] + 1, tonumber(ARGV[3]))",
    f"redis.call('set', '{COUNT_KEY.decode()}', count)",
    "return count",
)
# Fenced acquire and adopt: on success, increment the fence counter and reply its new value.
# KEYS[1] resource, ARGV[1] token, ARGV[2] ttl in ms, ARGV[3] a minimum for the new value
COUNTED_SET: Final = script(
    *_COUNTED,
    "if not redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[2]) then return false end",
    *_COUNT,
)
COUNTED_ADOPT: Final = script(
    *_COUNTED,
    *_compared("\n".join((_TAKE_OVER, "redis.call('pexpire', KEYS[1], ARGV[2])", *_COUNT))),
)
# Raises the fence counter to at least ARGV[2], if KEYS[1] holds the token ARGV[1].
RAISE: Final = script(
    *GUARD,
    *_compared(
        "\n"
        "  if tonumber(found[3]) < tonumber(ARGV[2]) then\n"
        f"    redis.call('set', '{COUNT_KEY.decode()}', ARGV[2])\n"
        "  end\n"
        "  return 1\n"
    ),
)
# KEYS[1] is COUNT_KEY. Replies the fence counter plus 1, and changes nothing.
COUNTER: Final = script(*_COUNTED, "return found[3] + 1")
# KEYS[1] is COUNT_KEY. Sets the fence counter to ARGV[2] if the master has none.
SEED: Final = script(*GUARD, "redis.call('set', KEYS[1], ARGV[2], 'nx')", "return 1")
