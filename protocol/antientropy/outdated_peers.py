"""Keeps away the peers that are behind the GC horizon, and too old for this node's floors (replica/floors.py).

Only a pull shows that a peer is behind. A peer redials at once after a closed link, but backs off after a failed
handshake, so its handshakes are rejected for a while. It may then try again, because a member that has not purged
yet may have brought it up to date.

Such a peer would pass on a cut without its floor, and its receivers would keep deleted values. Even a new one is
unsafe: as a voter it reports absent keys without the floor, and it accepts old copies from stale members.
"""

from __future__ import annotations

from ..types import NodeId
from ..versions import FLOORS_SINCE

REJECTED_S = 60.0


def missed_deletes_reason(needed_version: int) -> str:
    return (
        "the node is new or was offline for too long, and missed deletes whose tombstones are purged: "
        f"upgrade to protocol {needed_version}"
    )


class OutdatedPeers(dict[NodeId, float]):
    """The monotonic time at which each peer's latest pull was refused. A pull that is served removes the peer."""

    def rejection_reason(self, peer: NodeId, version: int, now_s: float) -> str:
        """Return why a link of this protocol version is rejected, or "" if it is not."""
        is_rejected = version < FLOORS_SINCE and peer in self and now_s < self[peer] + REJECTED_S
        return missed_deletes_reason(FLOORS_SINCE) if is_rejected else ""
