"""Remembers the keys that a store could not copy, because their rows are corrupt at the member that it synced from.

Without them, the copy would report these keys as absent. They are treated like corrupt rows of the store itself: a
read fails, and a listing names them, until the key arrives or an operator accepts the loss.

The sender also names the version of each corrupt row, if it can. An older entry is *outdated*: it stays
stored, but its key counts as lost. That version is unverified, so it is ignored once the version vector covers it.
"""

from collections.abc import Callable, Sequence

import msgspec

from ..core.rows import Entry, MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..limits import LOST_KEYS_MAX
from ..types import FullKey, NodeId
from ..wire.fields import COUNTER_MAX
from .messages import RowVersion
from .store import CorruptRow, Origin, Store
from .vanished_rows import VanishedRows

LOST_KEYS_META_KEY = "lost_keys"
LOST_VERSIONS_META_KEY = "lost_versions"


class LostKeys:
    """The keys that exist in the cluster, but of which this store has no entry, or an outdated one.

    `is_stored` looks a key up on the disk. A staged row does not count: no scan finds it, and its commit may fail.
    `head_of` returns the durable head of an origin.
    """

    def __init__(
        self, store: Store, is_stored: Callable[[FullKey], bool], head_of: Callable[[Origin], int]
    ) -> None:
        self._disk, self._head_of = store, head_of
        stored, self._is_stored = store.get_meta(LOST_KEYS_META_KEY), is_stored
        keys, has_more = (
            msgspec.msgpack.decode(stored, type=tuple[set[FullKey], bool]) if stored else ((), False)
        )
        self.keys: set[FullKey] = set(keys)
        self.has_more = has_more
        """Whether more keys are lost than can be named. `keys` then keeps those that have arrived since, too."""
        stored = store.get_meta(LOST_VERSIONS_META_KEY)
        self._versions = (
            dict(msgspec.msgpack.decode(stored, type=list[tuple[FullKey, RowVersion]])) if stored else {}
        )
        """The version of the corrupt row, for those of `keys` whose sender knew it."""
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

    def outdated_error(self, entry: Entry) -> RequestError | None:
        """Return an error if a later write of the entry's key is lost."""
        version = self._versions.get((entry.keyspace, entry.key))
        return (
            self.error_for((entry.keyspace, entry.key))
            if version and self._precedes(entry, version)
            else None
        )

    def has_write_after(self, keyspace: int, prefix: bytes, timestamp: int) -> bool:
        """Return whether a write of a key with this prefix is lost, and may be later than `timestamp`."""
        versions = (self._versions.get((keyspace, key)) for key in self.between(keyspace, prefix, None, None))
        return any(version is None or version[0] > timestamp for version in versions)

    def version_to_send(self, full_key: FullKey) -> RowVersion | None:
        """Return the latest known version of a key that is lost, or whose row is corrupt."""
        known = [self._versions.get(full_key)]
        if full_key in self._disk.corrupt_keys and (version := self._disk.version_of(*full_key)):
            hlc, node, lineage, seq = version
            known.append(
                (min(max(hlc or 0, 0), COUNTER_MAX), node, lineage, seq)
            )  # any column may be damaged
        return max(filter(None, known), default=None)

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
            and not self._has_arrived((keyspace, key))
        ]

    def on_session_end(
        self, turn: Turn, reported: Sequence[FullKey], versions: Sequence[RowVersion | None] = ()
    ) -> None:
        """Add the keys that the sender of a sync session could not send, and the versions of their rows."""
        if not (reported or self.keys):
            return
        for full_key, version in zip(reported, versions, strict=False):
            if version is not None:
                self._versions[full_key] = max(version, self._versions.get(full_key, version))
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
        return {full_key for full_key in keys - self.acknowledged if not self._has_arrived(full_key)}

    def _has_arrived(self, full_key: FullKey) -> bool:
        """Return whether the disk has a row for a key that is not known to be outdated."""
        try:
            entry = self._disk.get(*full_key) if full_key in self._versions else None
        except CorruptRow:
            return True
        return not self._precedes(entry, self._versions[full_key]) if entry else self._is_stored(full_key)

    def _precedes(self, entry: Entry, version: RowVersion) -> bool:
        hlc, node, lineage, seq = version
        origin = NodeId(node), lineage
        is_held = (entry.origin, entry.seq) == (origin, seq) or self._head_of(origin) >= seq
        return (
            not is_held and entry.value_hlc < hlc
        )  # each voter stores a committed value with the same timestamp

    def _store(self, turn: Turn, keys: set[FullKey], has_more: bool) -> None:
        named = sorted(keys)[:LOST_KEYS_MAX]
        self.keys, self.has_more = set(named), has_more
        turn.stage(MetaRow(LOST_KEYS_META_KEY, msgspec.msgpack.encode((named, has_more))))
        if self._versions:
            self._versions = {key: self._versions[key] for key in named if key in self._versions}
            turn.stage(MetaRow(LOST_VERSIONS_META_KEY, msgspec.msgpack.encode(list(self._versions.items()))))


def lost_error(subject: str) -> RequestError:
    return RequestError(
        "internal",
        f"{subject}: entries are damaged on the member that this node copied",
        "write their keys again, start a member that has them, or accept the loss with: peernode health --seen",
    )
