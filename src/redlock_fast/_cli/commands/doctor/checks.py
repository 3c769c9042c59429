"""`doctor`'s checks: a function for each problem, with its severity, reason, remedy and cost.

They turn the data from `facts` into findings. `docs/operations/doctor.md` lists the name of each
check. Of a server's text, only numbers and known words are shown.
"""

from __future__ import annotations

import ipaddress
import re
import ssl
from functools import partial
from statistics import median_low

from redlock_fast._cli.commands.doctor import replica_checks  # noqa: F401 - it registers its checks
from redlock_fast._cli.commands.doctor.acl_checks import (
    allows_quarantine,
    grant_lookups,
    permissions,
    renamed_commands,
)
from redlock_fast._cli.commands.doctor.aof_checks import DISABLE_DEFAULT_USER
from redlock_fast._cli.commands.doctor.registry import (
    CHECKS,
    DANGER,
    NOTE,
    WARNING,
    Case,
    findings,
    register,
)
from redlock_fast._cli.facts import MARKERS
from redlock_fast._protocol.connection.tls_stream import fallback_reason
from redlock_fast._protocol.timeouts import PATIENCE_MS

__all__ = ["CHECKS", "NOTE", "findings"]

# -- server role and version -----------------------------------------------------------------------

_INDEPENDENT = "use independent servers, without replicas that take over"
_NEW_LIST = "All clients need the new list of servers; until then, two may get one lock."
_MORE_SERVERS = f"More servers to run. {_NEW_LIST}"
_KEEP = "and put both into the configuration file, or a restart undoes them"
_SYNC = "Every write of every application waits for the disk."


def _quarantine_works(case: Case) -> bool:
    """Whether all servers meet the requirements of `quarantine=True`."""
    return allows_quarantine(case) and all(
        not master.info.get("cluster_enabled")
        and master.sentinels_agree
        and (
            master.info.get("maxmemory_policy") == "noeviction" or master.info.get("maxmemory") == 0
        )
        for master in case.masters
    )


def _or_quarantine(remedy: str, case: Case) -> str:
    if not _quarantine_works(case):
        return remedy
    remedy += "\nor set quarantine=True in all clients"
    if any(master.configured.service for master in case.masters):
        remedy += ", with all Sentinels in their URLs"
    if any(master.unlisted_replicas for master in case.masters):
        remedy += ", once each replica has noeviction and the same ACL"
    return remedy


def _with_quarantine(cost: str, case: Case) -> str:
    if not _quarantine_works(case):
        return cost
    seconds = case.settings["max_ttl"] / 1000
    return (
        f"{cost} With a quarantine, a server grants no locks for {seconds * 1.1:g} s, now and "
        f"after each restart or failover, and a ttl above max_ttl ({seconds:g} s) is rejected."
    )


@register(
    DANGER,
    why="Two names of one server, or two databases, fail together: a majority may be one machine.",
    remedy="leave one of them out",
    cost=_NEW_LIST,
    replicas=False,
    page="Setting up the servers",
)
def _same_server(case: Case) -> str:
    run = case.info.get("run_id")
    for other in case.masters:
        if other is case.master or run is None:
            break
        if other.info.get("run_id") == run:
            return f"it is the same server as {other.address}"
    return ""


@register(
    DANGER,
    why="With this URL the client does not follow a failover, and two servers can grant one lock.",
    remedy="use redis+sentinel://SENTINEL,SENTINEL,SENTINEL/SERVICE",
    cost="Clients must be able to reach the Sentinels.",
    page="Sentinel and Cluster",
)
def _sentinel(case: Case) -> str:
    if case.mode == "sentinel":
        return "it is a Sentinel"
    watching = case.master.answers.get("pubsub|numsub") or [("", 0)]
    unaware = watching[0][1] and not case.master.configured.service
    return "it is watched by Sentinels" if unaware else ""


@register(
    DANGER,
    why="With these settings it grants no locks.",
    remedy="use redis+cluster://NODE,NODE,NODE, without a quarantine",
    cost="Clients must be able to reach every node.",
    replicas=False,
    page="Sentinel and Cluster",
)
def _cluster(case: Case) -> str:
    if case.mode != "cluster":
        return ""
    if case.settings["quarantine"]:
        return "it is in cluster mode, where a quarantine does not work"
    unaware = case.master.refusal and not case.master.configured.sharded
    return "it is part of a Cluster" if unaware else ""


@register(
    WARNING,
    why="A promoted replica may lack the latest locks, and grants them again.",
    remedy=partial(
        _or_quarantine,
        "use three independent servers, or pass --ignore failover if a rare second holder does no "
        "harm",
    ),
    cost=partial(_with_quarantine, _MORE_SERVERS),
    replicas=False,
)
def _failover(case: Case) -> str:
    master = case.master.configured
    if master.service and not case.settings["quarantine"]:
        return "Sentinels can replace it, and there is no quarantine"
    replicas = _number(case.info.get("connected_slaves"))
    return "the Cluster can replace it by a replica" if master.sharded and replicas else ""


@register(
    WARNING,
    why="While one shard is down or fails over, the others grant and renew no locks either.",
    remedy="CONFIG SET cluster-require-full-coverage no",
    cost="While a shard is down, other applications keep running without its keys.",
    page="Sentinel and Cluster",
)
def _full_coverage(case: Case) -> str:
    required = case.master.config.get("cluster-require-full-coverage") == "yes"
    sharded = case.master.configured.sharded
    return "cluster-require-full-coverage is yes" if required and sharded else ""


@register(
    DANGER,
    why="It takes no writes, so it grants no locks.",
    remedy=_INDEPENDENT,
    cost=_NEW_LIST,
    replicas=False,
)
def _replica(case: Case) -> str:
    return "it is a replica" if case.info.get("role") == "slave" else ""


@register(
    WARNING,
    why="Hosted services promote replicas automatically, and a replica may lack the latest locks.",
    remedy=f"{_INDEPENDENT}; or pass --ignore replicas if they are never promoted",
    cost=_MORE_SERVERS,
    page="Setting up the servers",
)
def _replicas(case: Case) -> str:
    count = 0 if case.master.configured.seeds else _number(case.info.get("connected_slaves"))
    return f"it has {count} replica{'s' * (count > 1)}" if count else ""


@register(
    NOTE,
    why="Locks that a replica had not received when it became a master are granted again.",
    remedy=_INDEPENDENT,
    cost=_MORE_SERVERS,
)
def _promoted(case: Case) -> str:
    # A primary with replicas also has this offset after it restarts from a snapshot.
    maybe = _number(case.info.get("second_repl_offset")) > 0 and not case.master.configured.seeds
    return "it was a replica, or has restarted and had replicas" if maybe else ""


@register(
    WARNING,
    why="The library is tested from Redis 6.2 on.",
    remedy="install a newer version",
    cost="The server has to restart.",
    page="Platforms",
)
def _version(case: Case) -> str:
    version = str(case.info.get("redis_version"))  # Valkey reports 7.2.4 here
    known = re.fullmatch(r"\d{1,3}(\.\d{1,3}){1,3}", version)
    return f"it is Redis {version}" if known and _parts(version) < [6, 2] else ""


def _parts(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]


# -- memory and persistence ------------------------------------------------------------------------

_KNOWN_POLICIES = {
    *("allkeys-lru", "allkeys-lfu", "allkeys-random"),
    *("volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"),
}
_NO_EVICTION = (
    "Without eviction, a full server refuses locks and all other writes, so a cache needs a server "
    "of its own."
)


def _stop_evicting(case: Case) -> str:
    """Return the remedy for eviction. A full cache would refuse all writes under `noeviction`."""
    evicted = (case.master.primary or case.master).info.get("evicted_keys")  # replicas evict none
    limit = case.info.get("maxmemory")
    if limit == 0 or (2 * _peak(case) < _number(limit) and not evicted):
        return "CONFIG SET maxmemory-policy noeviction"
    return "move the locks to a server that does not evict; this one may need eviction to stay up"


def _set_limit(case: Case) -> str:
    megabytes = (2 * _peak(case) // (256 << 20) + 1) * 256
    if 0 < _number(case.info.get("total_system_memory")) < megabytes << 20:
        return "add memory to the machine, then set maxmemory well above the memory in use"
    return f"CONFIG SET maxmemory {megabytes}mb"


def _peak(case: Case) -> int:
    return max(_number(case.info.get(name)) for name in ("used_memory", "used_memory_peak"))


@register(
    DANGER,
    why="When memory is short, it drops held locks, and other clients get them.",
    remedy=_stop_evicting,
    cost=_NO_EVICTION,
)
def _eviction(case: Case) -> str:
    policy = _eviction_policy(case)
    if policy in (None, "noeviction"):
        return ""
    found = f"maxmemory-policy is {policy if policy in _KNOWN_POLICIES else 'not noeviction'}"
    return f"{found}, so it has no vote with quarantine=True" if _needs_noeviction(case) else found


@register(
    WARNING,
    why="It may evict held locks: most hosted services evict keys by default.",
    remedy="check that the provider's console shows noeviction, then pass "
    "--ignore eviction-unknown",
    cost=_NO_EVICTION,
)
def _eviction_unknown(case: Case) -> str:
    if case.master.refusal or "maxmemory_policy" in case.info:
        return ""
    if _needs_noeviction(case):
        return "INFO hides its maxmemory-policy, so it has no vote with quarantine=True"
    return "" if _eviction_policy(case) else "it does not show its maxmemory-policy"


def _needs_noeviction(case: Case) -> bool:
    return bool(case.settings["quarantine"] and case.info) and case.info.get("maxmemory") != 0


def _eviction_policy(case: Case) -> str | None:
    policy = case.info.get("maxmemory_policy") or case.master.config.get("maxmemory-policy")
    return str(policy) if policy else None


@register(
    WARNING,
    why="When the machine has no memory left, its kernel may kill the server.",
    remedy=_set_limit,
    cost="At the limit, which is over twice the peak so far, the server refuses writes or "
    "evicts keys.",
)
def _maxmemory(case: Case) -> str:
    return "maxmemory is 0" if case.info.get("maxmemory") == 0 else ""


@register(
    WARNING,
    why="A full server grants no locks.",
    remedy="raise maxmemory with CONFIG SET, or delete other data",
    cost="A limit above the memory of the machine or container lets the kernel kill the server.",
)
def _memory_full(case: Case) -> str:
    return _share(case.info.get("used_memory"), case.info.get("maxmemory"), "maxmemory")


@register(
    DANGER,
    why="After a restart it has forgotten who holds what, and grants held locks again.",
    remedy=partial(
        _or_quarantine, f"CONFIG SET appendonly yes\nCONFIG SET appendfsync always\n{_KEEP}"
    ),
    cost=partial(
        _with_quarantine, f"The server forks, and needs disk space for all its data. {_SYNC}"
    ),
)
def _persistence(case: Case) -> str:
    off = case.info.get("aof_enabled") == 0 and not case.settings["quarantine"]
    return "appendonly is no" if off else ""


@register(
    WARNING,
    why="After a power cut it has forgotten the latest locks, and grants them again.",
    remedy=partial(
        _or_quarantine,
        f"CONFIG SET appendfsync always\nCONFIG SET no-appendfsync-on-rewrite no\n{_KEEP}",
    ),
    cost=partial(_with_quarantine, _SYNC),
)
def _fsync(case: Case) -> str:
    if case.info.get("aof_enabled") != 1 or case.settings["quarantine"]:
        return ""
    policy = case.master.config.get("appendfsync")
    if policy in ("everysec", "no"):
        return f"appendfsync is {policy}"
    pauses = case.master.config.get("no-appendfsync-on-rewrite") == "yes"
    return "no-appendfsync-on-rewrite is yes" if pauses else ""


# -- quarantine ------------------------------------------------------------------------------------


def _known_run(case: Case) -> tuple[str, int] | None:
    """Return the run ID and `max_ttl` that clients with a quarantine recorded on the server."""
    run, _, max_ttl = str((case.master.answers.get(MARKERS) or [""])[0]).partition(" ")
    return (run, _number(max_ttl)) if max_ttl else None


@register(
    DANGER,
    why="A client without the quarantine of the others gets locks that they hold; one with another "
    "max_ttl gets none.",
    remedy="give all clients the same quarantine and max_ttl",
    cost="A client with a quarantine rejects a ttl above max_ttl.",
    replicas=False,
    page="Setting up the servers",
)
def _other_settings(case: Case) -> str:
    known = _known_run(case)
    if known is None:
        return ""
    if not case.settings["quarantine"]:
        return "other clients have a quarantine, this one has none"
    ours, theirs = case.settings["max_ttl"], known[1]
    return f"other clients have max_ttl={theirs}, this one {ours}" if ours != theirs else ""


@register(
    WARNING,
    why="It has no vote: if that is so for too many servers, there are no locks.",
    remedy="wait; only if no client has ever held a lock on any of the servers, "
    "run redlock-fast enroll",
    cost="Waiting takes max_ttl and a tenth. Enrolling used servers can grant a held lock again.",
    replicas=False,
    page="Setting up the servers",
)
def _quarantine(case: Case) -> str:
    if not case.settings["quarantine"] or MARKERS not in case.master.answers:
        return ""
    if left := _number(case.master.answers.get("pttl")):
        return f"its quarantine lasts for another {left / 1000:.0f} s"
    known = _known_run(case)
    if known is None:
        return "its quarantine begins with the first client: it is new, or has lost its keys"
    run, _, replication = str(case.master.answers[MARKERS][1]).partition(" ")
    current = str(case.info.get("master_replid", replication))
    if run == case.info.get("run_id") and not replication.startswith(current):
        return "its quarantine begins with the next client: its replication id has changed"
    restarted = case.info.get("run_id") not in (None, known[0])
    return "its quarantine begins with the next client: it has restarted" if restarted else ""


# -- time ------------------------------------------------------------------------------------------

_CLOCK_S = 1.0
_CERTIFICATE_DAYS = 14


def _median_offset(case: Case) -> float:
    """Return the median offset from the local clock, in seconds, of all clocks including ours."""
    return median_low(
        [0.0, *(master.ahead_s for master in case.masters if "time" in master.answers)]
    )


def _off(ahead_s: float, error_s: float) -> str:
    if abs(ahead_s) - error_s < _CLOCK_S:
        return ""
    side = "ahead of" if ahead_s > 0 else "behind"
    return f"{abs(ahead_s):.1f} s {side} most others (within {error_s * 1000:.1f} ms)"


@register(
    WARNING,
    why="When a clock is set forward, all locks of that server end at once.",
    remedy="have NTP correct the server's clock in small steps",
    cost="That takes time, but one large step makes locks expire early or late.",
)
def _clock(case: Case) -> str:
    off = _off(case.master.ahead_s - _median_offset(case), case.master.error_s)
    return f"its clock is {off}" if off and "time" in case.master.answers else ""


@register(
    WARNING,
    why="Fences may come from it, and certificates are checked by it.",
    remedy="have NTP correct this machine's clock",
    cost="None for locks: clients measure their deadlines with another clock.",
    together=True,
)
def _own_clock(case: Case) -> str:
    off = _off(-_median_offset(case), max(master.error_s for master in case.masters))
    return f"the clock of this machine is {off}" if off else ""


def _reply_limit(case: Case) -> tuple[int, str]:
    """Return the client's reply timeout in ms, and a description of it."""
    given = case.settings["master_timeout"]
    if given is None:
        return PATIENCE_MS, f"the client waits {PATIENCE_MS} ms at most"
    return given, f"master_timeout is {given}"


@register(
    WARNING,
    why="A server that does not reply in time has no vote.",
    remedy="set master_timeout to several round trips",
    cost="Calls wait that long for a server that does not reply.",
)
def _latency(case: Case) -> str:
    ms, (limit, words) = case.master.round_trip_ms, _reply_limit(case)
    return f"a round trip takes {ms:.1f} ms, {words}" if 2 * ms > limit else ""


@register(
    WARNING,
    why="While it runs one, it answers no client: locks are late, or fail.",
    remedy="find them with SLOWLOG GET, remove their cause, then run SLOWLOG RESET",
    cost="The reset deletes the log for all its readers.",
    replicas=False,
)
def _slow_commands(case: Case) -> str:
    limit, _ = _reply_limit(case)
    words = "master_timeout" if case.settings["master_timeout"] else f"the client's {limit} ms"
    took = [_number(row[2]) / 1000 for row in case.master.answers.get("slowlog|get", ())]
    slow = [ms for ms in took if ms >= limit]
    return f"{len(slow)} took longer than {words}, up to {max(slow):.0f} ms" if slow else ""


@register(
    WARNING,
    why="Clients cannot connect after that.",
    remedy="renew the certificate",
    cost="Clients must trust the new certificate's authority.",
)
def _certificate(case: Case) -> str:
    days = (case.master.certificate_s or 1e9) / 86_400
    return f"its certificate ends in {days:.0f} days" if days < _CERTIFICATE_DAYS else ""


# -- connections -----------------------------------------------------------------------------------


def _is_local(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]").partition("%")[0]).is_loopback
    except ValueError:
        return host == "localhost"


def _is_remote(case: Case) -> bool:
    host, _, port = case.master.address.rpartition(":")
    return port.isdigit() and not case.master.options.seeds and not _is_local(host)


@register(
    WARNING,
    why="Any program that reaches it can delete locks.",
    remedy=f"{DISABLE_DEFAULT_USER}; with fewer rights, a restart can lose locks",
    cost="Any client that still has no password is locked out.",
    page="One server in production",
)
def _no_password(case: Case) -> str:
    config = case.master.config
    listens = config.get("protected-mode") == "no" and config.get("port") != "0"
    hosts = config.get("bind", "*").split()
    outside = listens and not all(_is_local(host.lstrip("-")) for host in hosts)
    open_ = not case.master.needs_password and (outside or _is_remote(case))
    return "other machines are let in without a password" if open_ else ""


@register(
    NOTE,
    why="Passwords and the tokens of locks can be read on the way.",
    remedy="use rediss://, and have certificates checked, unless you trust the network",
    cost="The server needs a certificate, and connecting takes longer.",
    page="Connections",
)
def _plain_text(case: Case) -> str:
    tls = case.master.options.tls
    if tls is None:
        return "the connection is not encrypted" if _is_remote(case) else ""
    checked = tls.context.verify_mode == ssl.CERT_REQUIRED
    return "" if checked else "its certificate is not checked, so it may be another server"


@register(
    NOTE,
    why="No lock is renewed while C code holds the GIL, so one long call can lose a lock.",
    remedy="remove that cause: native TLS needs Linux, and a Python with OpenSSL as a shared "
    "library\nor set the ttl to several times the longest call",
    cost="With a longer ttl, a crashed holder blocks the others for longer.",
)
def _tls_fallback(case: Case) -> str:
    tls = case.master.options.tls
    reason = "" if tls is None else fallback_reason(tls)
    return reason and f"the client uses the TLS fallback, because {reason}"


@register(
    WARNING,
    why="When it has too many, new clients get no locks.",
    remedy="raise maxclients with CONFIG SET, or close connections: CLIENT LIST shows them",
    cost="Each connection takes memory and a file descriptor on the server.",
)
def _connections(case: Case) -> str:
    most = case.info.get("maxclients", case.master.config.get("maxclients"))
    return _share(case.info.get("connected_clients"), most, "maxclients")


@register(
    NOTE,
    why="It closes connections that are idle for so long: the next lock has to wait for a new one.",
    remedy="CONFIG SET timeout 0",
    cost="Connections that other applications leak stay open, and count towards maxclients.",
    page="Connections",
)
def _idle_timeout(case: Case) -> str:
    seconds = _number(case.master.config.get("timeout"))
    return f"timeout is {seconds}" if seconds else ""


# -- number of servers -----------------------------------------------------------------------------


@register(
    WARNING,
    why="The last one can fail too, and each lock waits for one more, without a gain.",
    remedy="add a server, or leave one out",
    cost="All clients need the new list of servers.",
    together=True,
)
def _even_number(case: Case) -> str:
    n = case.votes
    return "" if n % 2 else f"of {n} servers {n // 2 - 1} may fail, as of {n - 1}"


@register(
    NOTE,
    why="While it is down, there are no locks.",
    remedy="use three independent servers",
    cost=_MORE_SERVERS,
    together=True,
)
def _one_server(case: Case) -> str:
    return "there is one server" if case.votes == 1 and not case.master.configured.seeds else ""


# -- other failures --------------------------------------------------------------------------------


_START_IT = (
    "start it, or correct its URL, user, password or certificate; a database other than 0 needs "
    "+select; the manual has all outcomes, under Errors"
)


@register(
    DANGER,
    why="A lock was tried, and this server has not granted it.",
    remedy=lambda case: grant_lookups(case) or _START_IT,
    cost="A server that starts without its keys can grant held locks again.",
    replicas=False,
)
def _no_locks(case: Case) -> str:
    refusal = case.master.refusal
    causes = _sentinel, _cluster, _replica, permissions, renamed_commands
    if refusal is None or any(detect(case) for detect in causes):
        return ""
    return f"{refusal.outcome}: {refusal.cause}" if refusal.cause else refusal.outcome


def _share(used: object, most: object, name: str) -> str:
    share = _number(used) / (_number(most) or 1e99)
    return f"{share:.0%} of {name} are in use" if share >= 0.9 else ""


def _number(value: object) -> int:
    text = str(value)
    return int(text) if re.fullmatch("[0-9]{1,18}", text) else 0
