"""Remembers from which peers a store has fetched entries again, after a node withdrew writes with future timestamps.

Such a withdrawal is a *retraction*, and the repeated fetch a *re-fetch*.

Retractions stay in force for ever, and a re-fetch reads everything that was written since the cutoff. It must
therefore run only once for each peer and retraction (see recovery/clock_repair.py).

A new member is not exempt. It may have copied a store that lacked an entry, or be the last one to hold it. Instead,
each re-fetch lists the entries that its receiver holds, so that only the others are transferred.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

import msgspec

from ..core.rows import MetaRow
from ..core.turn import Turn
from ..limits import MEMBERS_MAX
from ..replica.held_seqs import list_held
from ..replica.messages import ManifestPart
from ..replica.retractions import Fingerprint
from ..replica.store import Origin, Store
from ..types import NodeId

REFETCHED_META_KEY = "refetched"


class CompletedRefetches:
    """Records for which withdrawn writes (retractions) this node has fetched each peer's entries again."""

    def __init__(self, store: Store) -> None:
        stored = store.get_meta(REFETCHED_META_KEY)
        self._by_peer = msgspec.msgpack.decode(stored, type=dict[bytes, Fingerprint]) if stored else {}

    def get(self, peer: NodeId) -> Fingerprint | None:
        return self._by_peer.get(peer)

    def record(self, turn: Turn, peer: NodeId, retractions: Fingerprint) -> None:
        """Record that a peer's entries were fetched again for these `retractions`, with the last rows' commit."""
        others = [item for item in self._by_peer.items() if item[0] != peer]
        self._by_peer = dict([*others, (peer, retractions)][-MEMBERS_MAX:])
        turn.stage(MetaRow(REFETCHED_META_KEY, msgspec.msgpack.encode(self._by_peer)))


def list_held_above(store: Store, origins: Iterable[Origin], hlc: int) -> tuple[ManifestPart, ...]:
    """List the stored entries later than `hlc`, which a peer can skip in a repeated fetch (`Pull.held`)."""
    starts = {origin: _seq_before(store, origin, hlc) for origin in origins}
    return list_held(store, {origin: seq for origin, seq in starts.items() if seq is not None})


def _seq_before(store: Store, origin: Origin, hlc: int) -> int | None:
    """Return the sequence number after which the stored entries of `origin` are later than `hlc`, or None if none is.

    The search assumes that timestamps grow with sequence numbers. Where they do not, an entry is merely sent again.
    """

    def is_next_later(seq: int) -> bool:
        entry = next(iter(store.by_origin(origin, seq, corrupt=[])), None)
        return entry is None or entry.hlc > hlc

    last = store.max_seq(origin)
    if not (last and is_next_later(last - 1)):
        return None
    return 0 if is_next_later(0) else bisect_left(range(last), True, key=is_next_later)
