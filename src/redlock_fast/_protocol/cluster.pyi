from typing import final

from redlock_fast._protocol.cluster_node import ClusterNode
from redlock_fast._protocol.master import Master

@final
class Cluster(Master):
    nodes: dict[tuple[str, int], ClusterNode]
    version: int
    def owner_of(self, key: bytes) -> ClusterNode | None: ...
