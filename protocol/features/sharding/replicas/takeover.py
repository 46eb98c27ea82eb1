"""Passes the role of a shard's primary from one replica to the next without losing a read-modify-write.

The primary is a routing preference, not a lease. Before a replica acts as the primary, it asks the other reachable
replicas to yield. Each responds with its version vector once it no longer considers itself the primary, and the new
primary waits until it covers those vectors. The wait is bounded, so during a partition each side has a primary.
"""

from collections.abc import Iterator, Sequence
from math import inf

from ....core.turn import Turn
from ....replica.messages import as_truncated_heads, as_vector
from ....replica.store import Origin
from ....replica.version_vector import VersionVector
from ....types import NodeId
from .messages import Takeover, Yield
from .peers import ShardPeers


class PrimaryRole:
    """Tracks whether one shard replica is the primary, and performs both sides of a takeover."""

    def __init__(
        self, peers: ShardPeers, versions: VersionVector, attempts: Iterator[int], wait_s: float
    ) -> None:
        self._peers = peers
        self._versions = versions
        self._attempts = attempts
        self._wait_s = wait_s
        self.is_preferred = False
        """Whether this replica is the primary according to the shard map."""
        self.deadline_s = inf
        """When the running takeover ends even without all responses, or infinity if none is running."""
        self._attempt = 0
        self._unasked: set[NodeId] = set()
        self._awaited: dict[NodeId, dict[Origin, int] | None] = {}
        """The peers that the takeover waits for, each with the version vector that it yielded, if it has."""
        self._successors: dict[NodeId, int] = {}
        self._redialed: tuple[Sequence[NodeId], float] = (), -inf
        """The replicas that this node is dialing again after a suspend, and until when a takeover waits for them."""

    @property
    def is_acting(self) -> bool:
        """Whether this replica is the primary and has finished taking over."""
        return self.is_preferred and self.deadline_s == inf

    def take_over(self, turn: Turn, others: Sequence[NodeId]) -> None:
        """Become the primary once the replicas `others` have yielded."""
        redialed, until_s = self._redialed
        others = [*others, *redialed] if turn.now.mono_s < until_s else others
        self.is_preferred, self._attempt = True, next(self._attempts)
        self._unasked, self._awaited = set(others), dict.fromkeys(others)
        self.deadline_s = turn.now.mono_s + self._wait_s

    def on_wake(self, turn: Turn, others: Sequence[NodeId]) -> None:
        """After a suspend, wait for the replicas `others` before acting as primary, although they have no link yet.

        One of them may have taken over in the meantime.
        """
        self._redialed = others, turn.now.mono_s + self._wait_s
        if self.is_preferred:
            self.take_over(turn, ())

    def resign(self) -> None:
        self.is_preferred = False
        self.deadline_s = inf
        self._awaited = {}

    def on_takeover(self, node: NodeId, takeover: Takeover) -> None:
        self._successors[node] = takeover.attempt

    def on_yield(self, node: NodeId, message: Yield) -> None:
        if message.attempt == self._attempt and node in self._awaited:
            self._awaited[node] = as_vector(message.heads)

    def on_peer_lost(self, node: NodeId) -> None:
        self._successors.pop(node, None)
        self._awaited.pop(node, None)

    def advance(self, turn: Turn) -> None:
        """Send the requests and responses that are due, and finish the takeover if nothing is missing."""
        connected = self._peers.connected
        while self._successors and not self.is_preferred:
            node, attempt = self._successors.popitem()
            heads = as_truncated_heads(self._versions.staged_heads())
            turn.send_after_commit((connected[node].link.id,), Yield(attempt, heads))
        if self.deadline_s == inf:
            return
        for node in sorted(self._unasked & connected.keys()):
            self._unasked.remove(node)
            turn.send((connected[node].link.id,), Takeover(self._attempt))
        if turn.now.mono_s >= self.deadline_s or all(map(self._covers, self._awaited.values())):
            self.deadline_s, self._awaited = inf, {}

    def _covers(self, heads: dict[Origin, int] | None) -> bool:
        head_of = self._versions.checkpoints.head_of
        return heads is not None and all(head_of(origin) >= head for origin, head in heads.items())
