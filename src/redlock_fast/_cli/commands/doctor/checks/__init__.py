"""`doctor`'s checks: a function for each problem, with its severity, reason, remedy and cost.

They turn the data from `facts` into findings. `docs/reference/doctor.md` lists the name of each
check. Of a server's text, only numbers and known words are shown.
"""

from redlock_fast._cli.commands.doctor.checks import (
    acl,
    aof,
    connections,
    memory,
    persistence,
    quarantine,
    quorum,
    replicas,
    roles,
    timing,
)
from redlock_fast._cli.commands.doctor.registry import checks_of

# Findings of the same severity are shown in this order.
CHECKS = checks_of(
    replicas, aof, acl, roles, memory, persistence, quarantine, timing, connections, quorum
)
