"""Makes the version vector account for entries beyond a gap, without covering the numbers in the gap.

If a writer disappears in the middle of a sync session, no head of its origin covers the entries that have arrived.
Their holder then *announces* them: it advances its head of a *stand-in origin*, which has no entries of its own. No
batch carries that head, so a peer reaches it only by adopting the cut of a sync session, and each session sends all
entries that the receiver lacks. A node that has reached the head therefore has the announced entries or their
successors, and passes both on. Whatever compares version vectors needs no further rule.

A stand-in origin belongs to one holder and one origin. Its head is at least the highest sequence number announced, so
a node that has reached the same head of the real origin has those entries too. A session token can therefore name the
next head at once: either the gap closes, or that head is announced.
"""

from collections.abc import Mapping
from hashlib import blake2b

from ..core.turn import Turn
from ..limits import ORIGINS_MAX
from ..types import NodeId
from .pending_writes import PendingCommit
from .store import Origin
from .version_vector import VersionVector

STAND_IN_PREFIX = b"stand-in"
WRITER_PREFIX_BYTES = 16
HOLDER_HASH_BYTES = 8


class StandIns:
    """Tracks the entries of one store that its version vector does not account for, and announces them."""

    def __init__(self, versions: VersionVector) -> None:
        self._versions = versions
        self._holder = versions.origin[0] + versions.store_lineage.to_bytes(8, "big")
        self.unannounced: dict[Origin, set[int] | None] = dict.fromkeys(versions.origins_ahead)
        """For each origin with unannounced entries beyond a gap, their keyspaces, or None if those are unknown."""
        self.is_awaited = False
        """Whether a request is waiting for the next announcement."""
        self.promised: set[Origin] = set()
        """The origins whose next stand-in head a session token has named."""
        self._announced_heads: dict[Origin, int] = {}
        """For each origin, the head of its stand-in that this run has staged last."""
        self._origins_by_prefix: dict[tuple[bytes, int], Origin] = {}

    def stand_in_of(self, origin: Origin) -> Origin:
        """Return the origin under which this store announces the entries of `origin`."""
        node, lineage = origin
        holder = blake2b(self._holder, digest_size=HOLDER_HASH_BYTES, person=b"pn/stand-in").digest()
        return NodeId(STAND_IN_PREFIX + node[:WRITER_PREFIX_BYTES] + holder), lineage

    def head_for(self, origin: Origin) -> int:
        """Return the stand-in's head for all entries of `origin` in this store. It may not be announced yet."""
        head = self._versions.staged_head(self.stand_in_of(origin))
        return max(head + 1, self._versions.max_seqs.get(origin, 0)) if origin in self.unannounced else head

    def promise(self, origin: Origin) -> None:
        """Record that a session token names `head_for(origin)`, so that it is announced even during a slow upload."""
        if origin in self.unannounced:
            self.promised.add(origin)

    def announce(self, turn: Turn, origins: list[Origin]) -> None:
        """Make peers pull the entries of `origins` that lie beyond a gap in their sequence numbers.

        The version vector cannot show such entries, so this advances an extra item for each writer, its *stand-in*.
        That happens only while the vector has room.
        """
        room = max(0, ORIGINS_MAX // 2 - len(self._versions.checkpoints.heads))
        for origin in [origin for origin in origins if origin in self.unannounced][:room]:
            head = self._announced_heads[origin] = self.head_for(origin)
            self._versions.advance(turn, self.stand_in_of(origin), head)
            del self.unannounced[origin]
            self.promised.discard(origin)
            self.is_awaited = False

    def durable_head(self, origin: Origin) -> int:
        """Return the stand-in's head if it durably accounts for all entries of `origin` in this store, or else 0."""
        head = self._versions.vector.get(self.stand_in_of(origin), 0)
        return head if head == self.head_for(origin) else 0

    def origins_unannounced_in(self, keyspace: int) -> list[Origin]:
        """Return the origins that may have unannounced entries in a keyspace."""
        unannounced = self.unannounced.items()
        return sorted(origin for origin, touched in unannounced if touched is None or keyspace in touched)

    def reached_head(self, origin: Origin) -> int:
        """Return the durable head of an origin. For a stand-in, return that of its real origin if it is higher."""
        head_of = self._versions.checkpoints.head_of
        if not origin[0].startswith(STAND_IN_PREFIX):
            return head_of(origin)
        return max(head_of(origin), head_of(self._real_origin(origin)))

    def resolve(self, heads: Mapping[Origin, int]) -> dict[Origin, int]:
        """Return `heads` with each stand-in that this store has not reached replaced by its real origin."""
        resolved: dict[Origin, int] = {}
        for origin, head in heads.items():
            is_unreached = (
                origin[0].startswith(STAND_IN_PREFIX) and self._versions.checkpoints.head_of(origin) < head
            )
            named = self._real_origin(origin) if is_unreached else origin
            resolved[named] = max(head, resolved.get(named, 0))
        return resolved

    def on_staged(self, pending: PendingCommit, *, has_blocks: bool) -> None:
        """Record the origins and keyspaces of a commit's entries that lie beyond a gap, as unannounced.

        With `has_blocks`, the keyspaces are unknown, because `pending` does not list the entries of snapshot blocks.
        """
        for origin, seq in pending.max_seqs.items():
            if seq > self._versions.staged_head(origin):
                touched = self.unannounced.setdefault(origin, set())
                if has_blocks:
                    self.unannounced[origin] = None
                elif touched is not None:
                    touched.update({entry.keyspace for entry in pending.entries})

    def on_gap_closed(self, origin: Origin) -> None:
        """Drop the pending announcement for an origin whose gap has closed.

        It is kept if a session token may name a higher head than the real origin has reached.
        """
        if origin in self.unannounced and self.head_for(origin) <= self._versions.vector[origin]:
            del self.unannounced[origin]
            self.promised.discard(origin)

    def on_commit_failed(self) -> None:
        for origin, head in self._announced_heads.items():
            if self._versions.staged_head(self.stand_in_of(origin)) < head:
                self.unannounced[origin] = None
                self.promised.add(origin)

    def _real_origin(self, stand_in: Origin) -> Origin:
        """Return the origin whose entries a stand-in announces, or the stand-in itself if that is unknown."""
        (node, lineage), vector = stand_in, self._versions.vector
        if len(self._origins_by_prefix) != len(vector):
            self._origins_by_prefix = {(_prefix_of(origin[0]), origin[1]): origin for origin in vector}
        return self._origins_by_prefix.get(
            (node[len(STAND_IN_PREFIX) : -HOLDER_HASH_BYTES], lineage), stand_in
        )


def _prefix_of(node: NodeId) -> bytes:
    return node if node.startswith(STAND_IN_PREFIX) else node[:WRITER_PREFIX_BYTES]
