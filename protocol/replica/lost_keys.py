"""Remembers the keys that a store could not copy, because their rows are corrupt at the member that it synced from.

Without them, the copy would report these keys as absent. They are treated like corrupt rows of the store itself: a
read fails, and a listing names them, until any version of the key arrives or an operator accepts the loss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from ..core.rows import MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..limits import LOST_KEYS_MAX
from ..types import FullKey
from .store import Store
from .vanished_rows import VanishedRows

LOST_KEYS_META_KEY = "lost_keys"


class LostKeys:
    """The keys that exist in the cluster, but of which this store has no entry.

    `is_stored` looks a key up on the disk. A staged row does not count: no scan finds it, and its commit may fail.
    """

    def __init__(self, store: Store, is_stored: Callable[[FullKey], bool]) -> None:
        stored, self._is_stored = store.get_meta(LOST_KEYS_META_KEY), is_stored
        keys, has_more = (
            msgspec.msgpack.decode(stored, type=tuple[set[FullKey], bool]) if stored else ((), False)
        )
        self.keys: set[FullKey] = set(keys)
        self.has_more = has_more
        """Whether more keys are lost than can be named. `keys` then keeps those that have arrived since, too."""
        self.vanished_rows = VanishedRows(store)
        self._is_last_sender_intact = False
        self.acknowledged: set[FullKey] = set()
        """The corrupt or lost keys that an operator has accepted since the node started."""

    def error_for(self, full_key: FullKey) -> RequestError | None:
        """Return an error if a key without an entry may be a lost one."""
        return (
            lost_error(f"key {full_key[1]!r} cannot be read")
            if self.has_more or full_key in self.keys
            else None
        )

    @property
    def listing_error(self) -> RequestError | None:
        """The error for a listing that could not name all the keys that it lacks."""
        return lost_error("the keys cannot be listed") if self.has_more else None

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

    def on_session_end(self, turn: Turn, reported: Sequence[FullKey]) -> None:
        """Add the keys that the sender of a sync session could not send."""
        if not (reported or self.keys):
            return
        keys = self._still_lost(self.keys.union(reported))
        is_cut_short = len(reported) >= LOST_KEYS_MAX or len(keys) > LOST_KEYS_MAX
        self._is_last_sender_intact = not reported
        self._store(turn, keys, bool(keys) and (is_cut_short or (self.has_more and not reported)))

    def replace(self, turn: Turn, reported: set[FullKey]) -> None:
        """On a leaf, set the keys that it lacks because its member cannot send them."""
        keys = reported - self.acknowledged
        self._store(turn, keys, len(keys) > LOST_KEYS_MAX)

    def remove_arrived(self, turn: Turn) -> None:
        """Forget the keys that are stored by now."""
        keys = self._still_lost(self.keys)
        # A sender that names no key may just lack them too. Only their arrival shows that it had the unnamed ones.
        if keys != self.keys and (not self.has_more or (self._is_last_sender_intact and not keys)):
            self._store(turn, keys, has_more=False)

    def acknowledge(self, turn: Turn, corrupt: set[FullKey]) -> None:
        """Accept the loss of the lost keys, and of the store's own `corrupt` rows."""
        self.acknowledged |= self.keys | corrupt
        if self.keys:
            self._store(turn, set(), has_more=False)

    def _still_lost(self, keys: set[FullKey]) -> set[FullKey]:
        return {full_key for full_key in keys - self.acknowledged if not self._is_stored(full_key)}

    def _store(self, turn: Turn, keys: set[FullKey], has_more: bool) -> None:
        named = sorted(keys)[:LOST_KEYS_MAX]
        self.keys, self.has_more = set(named), has_more
        turn.stage(MetaRow(LOST_KEYS_META_KEY, msgspec.msgpack.encode((named, has_more))))


def lost_error(subject: str) -> RequestError:
    return RequestError(
        "internal",
        f"{subject}: entries are damaged on the member that this node copied",
        "write their keys again, start a member that has them, or accept the loss with: peernode health --seen",
    )
