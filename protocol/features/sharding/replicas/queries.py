"""The runtime's read-only access to sharded keyspaces."""

from collections import Counter

from ....keyspaces.index import Keyspaces
from .local_replicas import LocalReplicas
from .shard_map import ShardMap
from .supervisor import ShardSupervisor


class ShardQueries:
    """Reports which keyspaces are sharded, where their shards are, and which replicas this node holds."""

    def __init__(
        self, keyspaces: Keyspaces, shard_map: ShardMap, local: LocalReplicas, supervisor: ShardSupervisor
    ) -> None:
        self._supervisor = supervisor
        self.definitions, self.find = keyspaces.sharded, keyspaces.find_sharded
        self.placed = keyspaces.placed
        self.replicas, self.ready = local.replicas, local.ready
        self.map = shard_map
        self.forwarded_counts: Counter[str] = Counter()
        """The requests that this node has forwarded, by error code or `ok`. The shell counts them."""

    @property
    def handoff_count(self) -> int:
        """The number of replicas that this node has handed off and dropped since it started."""
        return self._supervisor.handoff_count
