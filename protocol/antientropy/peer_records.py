"""What `SyncReceiver` remembers about each peer: a record for its link, and one that outlives the link."""

from __future__ import annotations

import msgspec

from ..replica.messages import ManifestPart
from ..replica.store import Origin


class LinkRecord(msgspec.Struct):
    """The history of the sync sessions on one link. It is discarded when the link goes down."""

    has_compared: bool = False
    """Whether a sync session has finished on this link, from a peer whose store was complete."""
    unfinished_since_s: float | None = None
    """Since when sync sessions have been running on this link without one finishing. An abort does not reset it."""
    held: tuple[ManifestPart, ...] = ()
    """The last `Pull.held` from the peer that made this node start a sync in the opposite direction.

    `Pull.held` lists the entries that the peer stores beyond its version vector.
    """
    received_from_stale: dict[Origin, int] = {}
    """The version vector of all entries that the last session brought, even beyond gaps.

    It is set only if the peer has missed tombstones that this node has purged.
    """


class NodeRecord(msgspec.Struct):
    """The outcome of the finished sync sessions with one node. It is discarded when the node is forgotten."""

    last_sync_ms: int | None = None
    compared_session: int | None = None
    """The id of the last finished sync with this node, or None after a failed commit or a suspend."""
    synced_run: int = 0
    """The run id (which identifies one start) of the peer when this node last fetched all its entries."""
    is_refetched: bool = False
    """Whether this node has fetched the peer's recent entries again since the last `SyncReceiver.refetch`.

    It matters only if sequence numbers were reused. For entries withdrawn after a clock error, see refetches.py.
    """
