"""Remembers that rows are gone from a store's disk without a trace of their keys.

Once tombstones are purged, a key without an entry counts as deleted: in a quorum read (floors.py), in a manifest
(manifest.py), and for a bridge that has forgotten its deletes. A store with vanished rows must not claim that, or the
intact copies would be discarded. It claims it again when its rows match those of its peers, when no other member
has a copy, or when an operator accepts the loss.
"""

from ..core.rows import MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from .store import Store

VANISHED_META_KEY = "vanished"

VANISHED_ERROR = RequestError(
    "unavailable",
    "entries are gone from this node's disk, so it cannot tell which keys are deleted",
    "start an up-to-date member to restore them, or accept the loss with: peernode health --seen",
    retryable=True,
)


class VanishedRows:
    """Whether a scrub has missed rows that no peer has restored since."""

    def __init__(self, store: Store) -> None:
        self.has_any = bool(store.get_meta(VANISHED_META_KEY))

    def stage(self, turn: Turn, *, can_wait: bool) -> None:
        """Store the state with every copy of the corrected digests, from which no later scrub can tell the loss."""
        if self.has_any:
            turn.stage(MetaRow(VANISHED_META_KEY, b"1"), can_wait=can_wait)

    def clear(self, turn: Turn) -> None:
        if self.has_any:
            self.has_any = False
            turn.stage(MetaRow(VANISHED_META_KEY, b""))
