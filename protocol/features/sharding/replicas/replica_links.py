"""Keeps the replicas of each shard linked to each other where links are opened on demand.

A shard's entries are never relayed, so its replicas need links, however many other links a node has.
"""

from ....core.component import Component
from ....core.turn import Turn
from ....membership.topology.overlay import Overlay
from .local_replicas import LocalReplicas
from .shard_map import ShardMap


class ReplicaLinks(Component):
    """Tells the overlay which reachable members hold, or are assigned to, a shard that this node holds."""

    def __init__(self, overlay: Overlay, shard_map: ShardMap, local: LocalReplicas) -> None:
        self._overlay = overlay
        self._map = shard_map
        self._replicas = local.replicas
        self._inputs = (0, 0)

    def tick(self, turn: Turn) -> None:
        shard_map = self._map
        is_full_mesh = self._overlay.is_mesh and not self._overlay.routes
        if is_full_mesh or self._inputs == (inputs := (shard_map.version, len(self._replicas))):
            return
        self._inputs = inputs
        peers = {
            node
            for shard in self._replicas
            for node in (*shard_map.holders(shard), *shard_map.assigned(shard))
        }
        self._overlay.pin("shards", (shard_map.reachable & peers) - {shard_map.me}, turn.now.mono_s)
