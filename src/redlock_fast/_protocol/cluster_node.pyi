from typing import final

from redlock_fast._protocol.master import Master

@final
class Parked: ...

@final
class ClusterNode(Master): ...
