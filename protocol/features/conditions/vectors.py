"""The version vectors that requests, responses and confirmations wait for."""

from collections.abc import Iterable

from ...limits import ORIGINS_MAX
from ...store_wiring import StoreComponents
from ...types import NodeId
from ...wire.fields import Head


class Vectors:
    """Reads the version vector of the root store."""

    def __init__(self, root: StoreComponents) -> None:
        self._replica = root.replica
        self._reader = root.key_reader
        self._peers = root.sync_receiver.peer_heads

    @property
    def own_head(self) -> Head:
        """The last write of this node that a client may have been told of."""
        versions = self._replica.versions
        is_early = self._reader.has_acked_staged_writes
        return *versions.origin, versions.staged_head(versions.origin) if is_early else versions.own_head

    @property
    def staged_head(self) -> Head:
        """The last write of this node, even if it is not durable yet."""
        return *self._replica.origin, self._replica.versions.staged_head(self._replica.origin)

    def whole(self) -> list[Head]:
        """Return all that this node's clients have written, even if it is not durable yet, or may have read."""
        own = self.staged_head
        return [own, *(head for head in self._reader.token_heads if head[2] and head[:2] != own[:2])][
            :ORIGINS_MAX
        ]

    def lacked_by(self, peer: NodeId, heads: Iterable[Head]) -> list[Head]:
        """Return those of `heads` that a peer has not announced."""
        return [
            (node, lineage, head)
            for node, lineage, head in heads
            if node != peer and head > self._peers.head(peer, (NodeId(node), lineage))
        ]

    def seen_beyond(self, peer: NodeId) -> list[Head]:
        """Return `own_head`, followed by whatever else this node's clients may have read and a peer may lack."""
        own = self.own_head
        others = (head for head in self._reader.token_heads if head[:2] != own[:2])
        return [own, *self.lacked_by(peer, others)][:ORIGINS_MAX]

    def are_durable(self, heads: Iterable[Head]) -> bool:
        reached = self._replica.stand_ins.reached_head
        return all(reached((NodeId(node), lineage)) >= head for node, lineage, head in heads)

    def are_staged(self, heads: Iterable[Head]) -> bool:
        """Return whether `heads` are durable once all staged rows are."""
        staged = self._replica.versions.staged_head
        return self.are_durable(head for head in heads if head[2] > staged((NodeId(head[0]), head[1])))
