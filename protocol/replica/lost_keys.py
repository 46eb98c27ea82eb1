"""Remembers the keys that a store could not copy, because their rows are corrupt at the member that it synced from.

Without them, the copy would report these keys as absent. They are treated like corrupt rows of the store itself: a
read fails, and a listing names them, until any version of the key arrives or an operator accepts the loss.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from ..core.effects import MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..limits import LOST_KEYS_MAX
from ..types import FullKey
from .store import Store

LOST_KEYS_META_KEY = "lost_keys"


class LostKeys:
    """The keys that exist in the cluster, but of which this store has no entry.

    `is_stored` looks a key up on the disk. A staged row does not count: no scan finds it, and its commit may fail.
    """

    def __init__(self, store: Store, is_stored: Callable[[FullKey], bool]) -> None:
        stored, self._is_stored = store.get_meta(LOST_KEYS_META_KEY), is_stored
        self.keys: set[FullKey] = msgspec.msgpack.decode(stored, type=set[FullKey]) if stored else set()
        self.acknowledged: set[FullKey] = set()
        """The corrupt or lost keys that an operator has accepted since the node started."""

    def error_for(self, full_key: FullKey) -> RequestError | None:
        """Return an error if a key without an entry may be a lost one. At the limit, any key may be."""
        if full_key not in self.keys and len(self.keys) < LOST_KEYS_MAX:
            return None
        return RequestError(
            "internal",
            f"key {full_key[1]!r} cannot be read: entries are damaged on the member that this node copied",
            "write the key again, start a member that has it, or accept the loss with: peernode health --seen",
        )

    def between(self, keyspace: int, prefix: bytes, after: bytes | None, last: bytes | None) -> list[bytes]:
        """Return the lost keys that belong on the page of a scan from `after` to `last`. None means no bound."""
        return [
            key
            for of_keyspace, key in self.keys
            if of_keyspace == keyspace
            and key.startswith(prefix)
            and (after is None or key > after)
            and (last is None or key <= last)
            and not self._is_stored((keyspace, key))
        ]

    def update(self, turn: Turn, reported: Iterable[FullKey] = ()) -> None:
        """Add the keys that a peer could not send, and remove those that have arrived or were acknowledged."""
        candidates = self.keys.union(reported) - self.acknowledged
        keys = sorted(it for it in candidates if not self._is_stored(it))[:LOST_KEYS_MAX]
        if self.keys != {*keys} or (reported and keys):  # the commit of an earlier report may have failed
            self.keys = {*keys}
            turn.stage(MetaRow(LOST_KEYS_META_KEY, msgspec.msgpack.encode(keys)))
