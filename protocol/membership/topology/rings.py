"""Hash rings that determine each member's neighbors in a cluster that is too large for a full mesh.

Each member has a position on four rings, derived from a hash of its id. A member cannot choose its positions, and
all nodes compute the same ones. On each ring, the nearest live member in each direction is a neighbor. That gives
at most 8 neighbors, and the relation is symmetric. One ring already connects all members; with four, a thousand
members are five hops apart. Dead members are skipped but keep their positions. A member also observes the dead
members between itself and its nearest live neighbor.

The design follows Rapid (Suresh et al., "Stable and Consistent Membership at Scale with Rapid", 2018), whose
observers are the successors on several rings.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b

import msgspec

from ...limits import MEMBERS_MAX
from ...types import NodeId

RINGS = 4
POSITION_BYTES = 8


class RingNeighborhood(msgspec.Struct, frozen=True):
    """A member's nearest `neighbors` in both directions on all rings, and the members `skipped` on
    the way to them.
    """

    neighbors: frozenset[NodeId]
    skipped: frozenset[NodeId]


class Rings:
    """The sorted positions of members on the overlay's hash rings."""

    def __init__(self) -> None:
        self._rings: list[list[bytes]] = [[] for _ in range(RINGS)]

    def add(self, node: NodeId) -> None:
        for ring, position in zip(self._rings, ring_positions(node), strict=True):
            index = bisect_left(ring, position)
            if index == len(ring) or ring[index] != position:
                insort(ring, position)

    def discard(self, node: NodeId) -> None:
        for ring, position in zip(self._rings, ring_positions(node), strict=True):
            index = bisect_left(ring, position)
            if index < len(ring) and ring[index] == position:
                del ring[index]

    def neighborhood(
        self, node: NodeId, should_skip: Callable[[NodeId], bool], depth: int = 1
    ) -> RingNeighborhood:
        """Return the `depth` nearest members to `node` in each direction on every ring.

        Members for which `should_skip` is true are returned separately and do not count. `node` need not be on the
        rings.
        """
        neighbors: set[NodeId] = set()
        skipped: set[NodeId] = set()
        for ring, position in zip(self._rings, ring_positions(node), strict=True):
            start = bisect_left(ring, position)
            for step in (1, -1):
                remaining, index = depth, start
                if step == 1 and (start == len(ring) or ring[start] != position):
                    index -= 1  # `node` is not on the ring, so the member at this index is its successor
                for _ in ring:
                    index = (index + step) % len(ring)
                    other = NodeId(ring[index][POSITION_BYTES:])
                    if other == node or not remaining:
                        break
                    if should_skip(other):
                        skipped.add(other)
                    else:
                        neighbors.add(other)
                        remaining -= 1
        return RingNeighborhood(frozenset(neighbors), frozenset(skipped - neighbors))


@lru_cache(maxsize=2 * MEMBERS_MAX)
def ring_positions(node: NodeId) -> tuple[bytes, ...]:
    """Return a member's position on each ring: 8 bytes of a hash, followed by its id to break ties."""
    hashed = blake2b(node, digest_size=RINGS * POSITION_BYTES, person=b"pn/rings").digest()
    return tuple(
        hashed[start : start + POSITION_BYTES] + node for start in range(0, len(hashed), POSITION_BYTES)
    )
