"""What `SyncReceiver` remembers about each peer: a record for its link, and one that outlives the link."""

from __future__ import annotations

import msgspec

from ..replica.messages import ManifestPart
from ..replica.store import Origin


class LinkRecord(msgspec.Struct):
    """The history of the sync sessions on one link. It is discarded when the link goes down."""

    has_compared: bool = False
    """Whether a session from a complete store has finished."""
    unfinished_since_s: float | None = None
    """Since when sessions have been running without one finishing. An abort does not reset it."""
    held: tuple[ManifestPart, ...] = ()
    """The `Pull.held` that last made this node pull in return."""
    received_from_stale: dict[Origin, int] = {}
    """If the peer is behind our GC horizon, the version vector of all entries that the last session brought from it,
    whether or not this node covers them.
    """


class NodeRecord(msgspec.Struct):
    """The outcome of the finished sync sessions with one node. It is discarded when the node is forgotten."""

    last_sync_ms: int | None = None
    compared_session: int | None = None
    """The id of the latest finished session, unless a commit has failed or the machine has slept since."""
    synced_run: int = 0
    """The peer's run id at the time when this node last fetched all its entries."""
    is_refetched: bool = False
    """Whether a re-fetch session has completed since the last call of `SyncReceiver.refetch`.

    It matters only if sequence numbers were reused. For retractions, see refetches.py.
    """
