"""Remembers across restarts from which peers a store has re-fetched after a retraction.

Retractions stay in force for ever, and a re-fetch transfers everything that was written since the cutoff. It must
therefore run only once for each peer and retraction (see recovery/clock_repair.py).
"""

from __future__ import annotations

import msgspec

from ..core.rows import MetaRow
from ..core.turn import Turn
from ..limits import MEMBERS_MAX
from ..replica.retractions import Fingerprint
from ..replica.store import Store
from ..types import NodeId

REFETCHED_META_KEY = "refetched"


class CompletedRefetches:
    """For each peer, the retractions that this node knew when it began its last complete re-fetch from that peer."""

    def __init__(self, store: Store) -> None:
        stored = store.get_meta(REFETCHED_META_KEY)
        self._by_peer = msgspec.msgpack.decode(stored, type=dict[bytes, Fingerprint]) if stored else {}

    def get(self, peer: NodeId) -> Fingerprint | None:
        return self._by_peer.get(peer)

    def record(self, turn: Turn, peer: NodeId, retractions: Fingerprint) -> None:
        """Record a complete re-fetch, in the same commit as its last rows."""
        others = [item for item in self._by_peer.items() if item[0] != peer]
        self._by_peer = dict([*others, (peer, retractions)][-MEMBERS_MAX:])
        turn.stage(MetaRow(REFETCHED_META_KEY, msgspec.msgpack.encode(self._by_peer)))
