"""Lets a shard replica learn at once which peers hold its writes, rather than from their next status.

A `DurableAck` that names its sender as the writer is a request. The receiver returns it once it holds that head. The
request is remembered until then, because it may overtake the batch with the writes.
"""

from ....core.turn import Turn
from ....replica.messages import DurableAck
from ....replica.version_vector import VersionVector
from ....types import NodeId
from .peers import ShardPeers


class AckRequests:
    """Sends and answers the requests of one shard replica."""

    def __init__(self, peers: ShardPeers, versions: VersionVector) -> None:
        self._peers, self._versions = peers, versions
        self._requested: dict[NodeId, tuple[int, int]] = {}
        """The lineage and head that each peer last asked about."""

    def ask(self, turn: Turn) -> None:
        """Ask the peers to acknowledge all writes of this replica so far."""
        origin = self._versions.origin
        if head := self._versions.staged_head(origin):
            turn.send_after_commit(self._peers.links(), DurableAck([(*origin, head)]))

    def on_ack(self, node: NodeId, ack: DurableAck) -> None:
        for writer, lineage, head in ack.heads:
            if writer == node:
                self._requested[node] = (lineage, head)

    def answer_covered(self, turn: Turn) -> None:
        """Answer the requests whose writes have arrived, and forget those of disconnected peers."""
        for node, (lineage, head) in list(self._requested.items()):
            if (peer := self._peers.connected.get(node)) is None:
                del self._requested[node]
            elif self._versions.staged_head((node, lineage)) >= head:
                del self._requested[node]
                turn.send_after_commit((peer.link.id,), DurableAck([(node, lineage, head)]))
