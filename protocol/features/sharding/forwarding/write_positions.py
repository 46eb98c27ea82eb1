"""Tracks the writes that one client has made to each shard, so that it can ask how many replicas hold all of them.

A writer numbers its writes in order, so the last one stands for the earlier ones. That does not hold across a change
of the primary: the new primary may never have received the last writes of the old one.
"""

from collections.abc import Container

from ....keyspaces.placement import ShardId
from ....limits import WAIT_WRITERS_MAX
from ....replica.store import Origin
from ..replicas.replica import ShardReplica

WritePosition = tuple[Origin, int]
"""The writer id of a shard replica, and the sequence number of one of its writes."""


class WritePositions:
    """A client's last write at each replica that has been the primary of a shard."""

    def __init__(self) -> None:
        self._by_shard: dict[ShardId, dict[Origin, int]] = {}

    def add(self, shard: ShardId, position: WritePosition) -> None:
        seqs = self._by_shard.setdefault(shard, {})
        seqs.pop(position[0], None)  # keeps the writers in the order of their last writes
        seqs[position[0]] = position[1]
        if len(seqs) > WAIT_WRITERS_MAX:
            del seqs[next(iter(seqs))]

    def keep_keyspaces(self, keyspaces: Container[int]) -> None:
        """Forget the writes to all other keyspaces, which have been dropped."""
        self._by_shard = {
            shard: positions for shard, positions in self._by_shard.items() if shard[0] in keyspaces
        }

    def rounds(self) -> list[dict[ShardId, WritePosition]]:
        """Return all positions, in groups that have at most one for each shard. The latest ones come first."""
        rounds: list[dict[ShardId, WritePosition]] = []
        for shard, seqs in self._by_shard.items():
            rounds += [{} for _ in range(len(seqs) - len(rounds))]
            for positions, position in zip(rounds, reversed(seqs.items()), strict=False):
                positions[shard] = position
        return rounds


def count_copies(replica: ShardReplica, position: WritePosition) -> int:
    """Return how many replicas are known to hold a write, not counting the first one."""
    (origin, seq), store = position, replica.components
    has_write = store.replica.versions.checkpoints.head_of(origin) >= seq
    return max(0, store.sync_receiver.peer_heads.count_holders(origin, seq) + has_write - 1)
