"""Fail over a Sentinel deployment without giving any lock two holders.

Adapt the constants below, and run `REDISCLI_AUTH=admin-password python failover.py`. First read
"A planned Sentinel failover" in the manual, which also says what to do if this script is killed.
"""

# ruff: noqa: T201

import os
import sys
import time
from contextlib import suppress

import redis

SERVICE = "service"
SENTINELS = [("10.0.0.1", 26379), ("10.0.0.2", 26379), ("10.0.0.3", 26379)]
REPLICAS = 2
LOGIN = {"username": "admin", "password": os.environ["REDISCLI_AUTH"]}
TLS = {"ssl": True, "ssl_ca_certs": "/etc/locks/ca.pem"}

options = {**LOGIN, **TLS, "socket_timeout": 2, "retry": None, "decode_responses": True}
group = redis.Sentinel(SENTINELS, sentinel_kwargs=options)


def named_primaries():
    """Return the primary's address according to each Sentinel that replies."""
    named = []
    for sentinel in group.sentinels:
        with suppress(redis.ConnectionError, redis.TimeoutError):
            host, port = sentinel.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE)
            named.append((host, int(port)))
    return named


def pause():
    """Pause writes on the primary for 30 s from now, and return the present time."""
    primary.execute_command("CLIENT", "PAUSE", 30_000, "WRITE")
    return time.monotonic()


def have_reached(offset):
    """Return whether all replicas have received the primary's writes up to this offset."""
    history = primary.info("replication")["master_replid"]
    return all(
        info.get("master_link_status") == "up"
        and info["master_replid"] == history
        and info["master_repl_offset"] >= offset
        for info in (replica.info("replication") for replica in replicas)
    )


def catch_up(seconds):
    """Wait until the replicas have all writes so far. Raise if that takes too long."""
    offset, end = primary.info("replication")["master_repl_offset"], time.monotonic() + seconds
    while not have_reached(offset):
        if time.monotonic() > end:
            raise redis.RedisError("a replica is behind; try again when there are fewer writes")
        time.sleep(0.01)


# Check all servers before anything changes. `address` names the one that is being checked.
try:
    for address, sentinel in zip(SENTINELS, group.sentinels, strict=True):  # noqa: B007
        listed = group.filter_slaves(sentinel.sentinel_slaves(SERVICE))
        if len(listed) != REPLICAS:
            raise redis.RedisError(f"expected {REPLICAS} replicas, but it reaches {listed}")
        if sentinel.info()["sentinel_tilt"]:
            raise redis.RedisError("it is in TILT mode; try again in 30 s")
    old = named_primaries()
    if len(old) != len(SENTINELS) or len(set(old)) != 1:
        sys.exit(f"not begun: not all Sentinels name the same primary: {old}")
    address = old[0]
    primary = redis.Redis(*address, **options)
    primary.ping()
    replicas = [redis.Redis(*each, **options) for each in listed]
    for address, replica in zip(listed, replicas, strict=True):  # noqa: B007
        if replica.info().get("master_link_status") != "up":
            raise redis.RedisError("it has no link to the primary")
except redis.RedisError as error:
    sys.exit(f"not begun: {address}: {error}")

# A replica that takes over without the latest keys would grant their locks again.
try:
    catch_up(2)
    paused = pause()
    catch_up(0.5)  # in a long pause, the Sentinels would fail over by themselves
    with suppress(redis.ConnectionError, redis.TimeoutError):  # it may have begun
        group.sentinels[0].execute_command("SENTINEL", "FAILOVER", SERVICE)
except redis.RedisError as error:
    if "INPROG" not in str(error):
        primary.execute_command("CLIENT", "UNPAUSE")
        sys.exit(f"no failover: {error}")

# The old primary must grant no lock while a replica takes over, however long that takes.
while len(set(new := named_primaries())) != 1 or new[0] == old[0]:
    if time.monotonic() > paused + 20:
        paused = pause()
        print("writes are still paused: check the Sentinels' logs", file=sys.stderr)
    time.sleep(0.05)

# Disconnect the old primary's clients, so that even idle ones ask for the new primary.
primary.execute_command("REPLICAOF", *new[0])
primary.execute_command("CLIENT", "KILL", "TYPE", "normal")
primary.execute_command("CLIENT", "UNPAUSE")
primary.execute_command("CONFIG", "REWRITE")
print("the new primary is", *new[0])
