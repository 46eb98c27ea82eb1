"""What the peers of a store have announced that they hold."""

from collections.abc import Mapping

from ..errors import CloseReason, ProtocolViolation
from ..limits import ORIGINS_MAX, ORIGINS_SPARE
from ..links.peer import PeerLink
from ..replica.store import Origin
from ..replica.vector_checkpoints import CHECKPOINT_LINEAGE
from ..replica.version_vector import VersionVector
from ..types import LinkId, NodeId
from ..wire.fields import Head


class PeerVectors(dict[NodeId, dict[Origin, int]]):
    """The durable version vector that each peer has announced.

    A vector may refer to vector checkpoints, so read it with `head`. `links` are the store's present links.
    """

    def __init__(self, versions: VersionVector, links: Mapping[LinkId, PeerLink]) -> None:
        super().__init__()
        self._checkpoints, self._links = versions.checkpoints, links

    def record(self, node: NodeId, heads: list[Head]) -> None:
        """Advance a peer's vector. Raises `ProtocolViolation` (QUOTA) if it then has too many origins."""
        vector = self.setdefault(node, {})
        for author, lineage, head in heads:
            origin = (NodeId(author), lineage)
            vector[origin] = max(head, vector.get(origin, 0))
        if any(lineage == CHECKPOINT_LINEAGE for _, lineage, _ in heads):
            vector = self[node] = self._checkpoints.prune(vector)
        if len(vector) > ORIGINS_MAX + ORIGINS_SPARE:
            text = f"the peer reports replication progress for more than {ORIGINS_MAX} writers, which is the limit"
            raise ProtocolViolation(CloseReason.QUOTA, text)

    def head(self, node: NodeId, origin: Origin) -> int:
        """Return the sequence number up to which a peer has announced that it holds an origin's entries."""
        return self._checkpoints.head_in(self.get(node, {}), origin)

    def count_holders(self, origin: Origin, head: int, also: Head | None = None) -> int:
        """Return how many peers have announced that they hold all entries of `origin` up to `head`, and `also`."""
        holders = [node for node in self if self.head(node, origin) >= head]
        if also is None:
            return len(holders)
        return sum(self.head(node, (NodeId(also[0]), also[1])) >= also[2] for node in holders)

    def peers_lacking(self, origin: Origin, head: int) -> list[NodeId]:
        """Return the linked peers, except witnesses, that have not announced all entries of `origin` up to `head`."""
        return [self._links[link].peer for link in self.links_lacking(origin, head)]

    def links_lacking(self, origin: Origin, head: int) -> list[LinkId]:
        """Return the links to peers that have not announced all entries of `origin` up to `head`.

        Witnesses are excluded.
        """
        return [
            link.id
            for link in self._links.values()
            if not link.established.is_witness and self.head(link.peer, origin) < head
        ]
