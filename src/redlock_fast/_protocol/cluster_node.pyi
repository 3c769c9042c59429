from typing import final

from redlock_fast._protocol.master import Master

AF_INET: int
AF_INET6: int

@final
class Parked: ...

@final
class ClusterNode(Master): ...
