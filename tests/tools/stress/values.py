"""Argument values, by the name of the parameter. A function computes one for a `Caller`.

Every call passes every parameter. So no wait is unlimited, and no default names another server.
"""

from support.arguments import BOOLS, values_for

TTLS = (
    60,
    300,
    1000,
    2000,
    3000,
)  # for drop-ins; short enough for renewals and losses within a trial
TTLS_S = tuple(ms / 1000 for ms in TTLS)
WAITS_S = 0.001, 0.02, 0.1


def name(c):
    """A name that callers compete for, or a new one."""
    number = c.random.randrange(3 if c.random.random() < 0.3 else 10**9)
    return f"{c.world.prefix}:{c.api.name}:{number}"


def names(c):
    return sorted({name(c) for _ in range(3)})


def lock(c):
    return c.shared(c.api.kinds[1])


def locks(c):
    return list({lock(c) for _ in range(3)})


def urls(c):
    return c.world.urls


def server(c):
    return c.world.servers[0]


def servers(c):
    return c.world.servers


def quarantine(c):
    return c.world.trial.quarantine


VALUES = {
    **dict.fromkeys(("resource", "name", "key"), (name,)),
    **dict.fromkeys(("expected_token", "val"), ("mine",)),
    "lock": (lock,),
    "ttl": TTLS,
    "native": values_for("stress")
    | {
        "masters": (urls,),
        "resources": (names,),
        "locks": (locks,),
        "token": (lambda c: c.transfer()[1],),
        "on_lost": (None, lambda c: c.world.on_lost),
        # The trial decides whether its servers have a quarantine.
        "quarantine": (quarantine,),
        "fence": (False, quarantine),
    },
    "redis_lock": {
        "redis": (server,),
        "timeout": (None, *TTLS_S),
        "sleep": (0.01,),
        "blocking_timeout": WAITS_S,
        "additional_time": TTLS_S,
        "token": (lambda c: None if c.member == "acquire" and c.random.random() < 0.8 else "mine",),
        **dict.fromkeys(("blocking", "thread_local", "raise_on_release_error"), BOOLS),
        "replace_ttl": BOOLS,
    },
    "python_redis_lock": {
        "redis_client": (server,),
        "expire": (1, 2),
        "id": (None, None, "mine"),
        "signal_expire": (50,),
        # A `with` of a blocking lock has no timeout, so only `acquire` may wait.
        "blocking": (lambda c: c.member == "acquire",),
        "timeout": WAITS_S,
        **dict.fromkeys(("auto_renewal", "strict"), BOOLS),
    },
    "redlock_py": {
        "connection_list": (urls, servers),
        "retry_count": (1, 2),
        "retry_delay": (0.01,),
        "server": (server,),
    },
    "redlock": {
        "connection_details": (urls, servers),
        "retry_times": (1, 2),
        "retry_delay": (10,),
        "created_by_factory": (False,),
        "node": (server,),
    },
    "pottery": {
        "masters": (servers,),
        "auto_release_time": TTLS_S,
        "num_extensions": (3, 1000),
        "raise_on_redis_errors": BOOLS,
        **dict.fromkeys(("blocking", "context_manager_blocking"), (True,)),
        **dict.fromkeys(("timeout", "context_manager_timeout"), WAITS_S),
    },
    "aioredlock": {
        "redis_connections": (urls, servers),
        "retry_count": (1, 2),
        "retry_delay_min": (0.001,),
        "retry_delay_max": (0.02,),
        "internal_lock_timeout": TTLS_S,
        "lock_timeout": (None, *TTLS_S),
        "lock_identifier": (lambda c: None if c.member == "lock" else lock(c).id, "mine"),
        "resource_or_lock": (name, lock),
    },
}


def values_of(api, parameter):
    return VALUES[api].get(parameter) or VALUES.get(parameter)
