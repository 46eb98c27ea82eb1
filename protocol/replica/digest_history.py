"""Remembers the store's row digest at each of its recent version vectors.

Two nodes of a busy cluster rarely have equal version vectors at the same instant. But most vectors that one node
passes through, the other passes through slightly earlier or later. A peer's row digest can therefore be compared
with the one that this node had at the same vector.
"""

from functools import lru_cache
from hashlib import blake2b

from ..limits import ORIGINS_MAX
from .store import Origin

VECTOR_DIGEST_BYTES = 4
VECTOR_DIGEST_MODULUS = 1 << 8 * VECTOR_DIGEST_BYTES


class DigestHistory:
    """Maps the digests of recent version vectors to the row digest that the store had at each.

    `vector_digest` is the digest of the current durable version vector. It is a weighted sum of the heads, so it is
    cheap to update.
    """

    def __init__(self, heads: dict[Origin, int], max_seqs: dict[Origin, int], length_max: int) -> None:
        self.vector_digest = 0
        self._length_max = length_max
        self.uncovered_seqs: dict[Origin, int] = {}
        """For each origin, the highest sequence number stored beyond its head.

        The version vector does not reflect such entries. No row digest is recorded while there are any.
        """
        self.stranded_seqs: dict[Origin, int] = {}
        """The former items of `uncovered_seqs` whose gap no peer can fill (see antientropy/permanent_gaps.py)."""
        self._row_digests: dict[int, int] = {}
        """The row digest for each vector digest, oldest first."""
        for origin, head in heads.items():
            self.advance_head(origin, 0, head)
            self.record_entry(origin, max_seqs[origin], head)

    @property
    def is_exact(self) -> bool:
        """Whether the version vector accounts for every stored entry.

        It does not while an unfinished sync session or an out-of-order batch has stored entries beyond a head.
        """
        return not (self.uncovered_seqs or self.stranded_seqs)

    def advance_head(self, origin: Origin, old_head: int, head: int) -> None:
        """Update the vector digest for an origin whose head has advanced from `old_head` to `head`."""
        self.vector_digest = (
            self.vector_digest + (head - old_head) * origin_weight(origin)
        ) % VECTOR_DIGEST_MODULUS
        for seqs in (self.uncovered_seqs, self.stranded_seqs):
            if origin in seqs and seqs[origin] <= head:
                del seqs[origin]

    def record_entry(self, origin: Origin, seq: int, head: int) -> None:
        """Record that the entry `seq` of an origin became durable while the origin's head was `head`."""
        if seq > head:
            self.uncovered_seqs[origin] = max(seq, self.uncovered_seqs.get(origin, 0))

    def clear_uncovered(self, origin: Origin) -> None:
        """Record that the store no longer holds any entry of `origin` beyond its head."""
        self.uncovered_seqs.pop(origin, None)
        self.stranded_seqs.pop(origin, None)

    def accept_gaps(self, origins: list[Origin], row_digest: int) -> None:
        """Count the entries beyond the heads of `origins` as stranded, which every peer is expected to hold too."""
        for origin in origins:
            self.stranded_seqs[origin] = max(
                self.uncovered_seqs.pop(origin, 0), self.stranded_seqs.get(origin, 0)
            )
        self.record_digest(row_digest)

    def record_digest(self, row_digest: int) -> None:
        """Record the row digest for the current version vector, if it covers all but the stranded entries."""
        self._row_digests.pop(self.vector_digest, None)
        if not self.uncovered_seqs:
            self._row_digests[self.vector_digest] = row_digest
        if len(self._row_digests) > self._length_max:
            del self._row_digests[next(iter(self._row_digests))]

    def clear(self) -> None:
        """Discard all recorded row digests, because they are no longer valid."""
        self._row_digests.clear()

    def row_digest_at(self, vector_digest: int) -> int | None:
        """Return the row digest at a version vector, or None if this node has not had that vector lately."""
        return self._row_digests.get(vector_digest)


@lru_cache(ORIGINS_MAX)
def origin_weight(origin: Origin) -> int:
    """Return the amount that each entry of `origin` adds to the digest of a version vector.

    The weight is odd, so that different heads of one origin give different digests.
    """
    node, lineage = origin
    name = node + lineage.to_bytes(8, "big")
    return (
        int.from_bytes(blake2b(name, digest_size=VECTOR_DIGEST_BYTES, person=b"pn/origin").digest(), "big")
        | 1
    )
