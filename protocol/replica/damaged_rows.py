"""Keeps an older write from replacing a corrupt row.

The version vector covers the write whose row is corrupt. If an older one took its place, reads would go back in time,
and this store's next manifest would make its peers remove their intact copies.

A peer's entry therefore replaces a corrupt row only if it is later than everything that the store held when it found
the damage, or if it is that row's own write. Divergence repair is exempt: its sender has seen the same writes.

Any other entry is *parked*: it is stored in a record beside the corrupt row, and reads of the key keep failing. A
parked entry counts as held, so the version vector advances past it, and nothing else waits. Every sync session sends
it, and every manifest lists it. It is merged when the corrupt row has been replaced.

A write that is lost keeps the version vectors of two stores apart, so that divergence repair never starts. Their
ordinary sync sessions then ask for the writes of the other corrupt rows (`Pull.wanted`).
"""

from collections.abc import Callable, Iterator
from typing import Protocol

import msgspec

from ..core.rows import Entry, RecordRow
from ..core.turn import Turn
from ..hybrid_clock import HybridClock
from ..types import FullKey
from ..wire.fields import Head
from .entry import outranks
from .store import CorruptRow, Origin, Store
from .version_vector import VersionVector

PARKED_RECORD = "parked"

_decode = msgspec.msgpack.Decoder(Entry).decode


class DamagedReplica(Protocol):
    """The parts of a `Replica` that parking and releasing an entry need."""

    versions: VersionVector

    def newest_intact(self, full_key: FullKey) -> Entry | None: ...
    def merge(
        self, turn: Turn, origin: Origin, entries: list[Entry], *, include_covered: bool = False
    ) -> int: ...


class DamagedRows:
    """Parks the entries that may be older than the corrupt row of their key, at most one for each such row."""

    def __init__(self, replica: DamagedReplica, store: Store, clock: HybridClock) -> None:
        self._replica = replica
        self._store = store
        self._clock = clock
        self._last_hlc = clock.highest
        self._found_hlcs: dict[FullKey, int] = {}
        """For each corrupt row, the clock's last timestamp at the time when it was found."""
        self.parked: dict[FullKey, Entry] = {}
        """The parked entries without their values, including staged ones."""
        self.reload()

    def note_found(self) -> None:
        """Date the rows that reads have found corrupt. Call this before a merge advances the clock."""
        self._last_hlc = self._clock.highest
        if self._store.corrupt_keys or self._found_hlcs:
            self._found_hlcs = {
                full_key: self._found_hlcs.get(full_key, self._last_hlc)
                for full_key in self._store.corrupt_keys
            }

    def is_corrupt(self, full_key: FullKey) -> bool:
        try:
            self._replica.newest_intact(full_key)
        except CorruptRow:
            return True
        return False

    def dots(self) -> list[Head]:
        """Return the unverified (node, lineage, seq) of each corrupt row that has one, in order."""
        versions = (self._store.version_of(*full_key) for full_key in self._store.corrupt_keys)
        return sorted(version[1:] for version in versions if version)

    def restore(self, turn: Turn, entry: Entry) -> None:
        """Merge a covered entry if it is the very write whose row is corrupt."""
        full_key = entry.keyspace, entry.key
        if self.is_corrupt(full_key) and entry.version == self._store.version_of(*full_key):
            self._replica.merge(turn, entry.origin, [entry], include_covered=True)
            self.release(turn, {full_key})

    def try_park(self, turn: Turn, entry: Entry) -> bool:
        """Park a peer's entry and return True, if the row of its key is corrupt and may be newer.

        The caller must have looked the key up, so that the store knows of the damage.
        """
        if not self._store.corrupt_keys:
            return False
        full_key = entry.keyspace, entry.key
        if not self.is_corrupt(full_key) or self._may_replace(entry):
            return False
        if full_key not in self.parked or outranks(entry, self.parked[full_key]):
            self.parked[full_key] = _without_value(entry)
            self._replica.versions.record_held(turn, entry.origin, entry.seq)
            turn.stage(RecordRow(PARKED_RECORD, _record_key(full_key), msgspec.msgpack.encode(entry)))
        return True

    def release(self, turn: Turn, candidates: set[FullKey] | None = None) -> None:
        """Merge the parked entries whose corrupt rows have been replaced.

        Without `candidates`, only the rows whose replacement is durable are considered.
        """
        keys = self.parked.keys()
        for full_key in sorted(keys - self._store.corrupt_keys if candidates is None else keys & candidates):
            if self.is_corrupt(full_key) or (entry := read_parked(self._store, full_key)) is None:
                continue
            if entry.version == self.parked[full_key].version:  # otherwise a later one is not durable yet
                self._discard(turn, full_key)
                self._replica.merge(turn, entry.origin, [entry], include_covered=True)

    def discard_superseded(self, turn: Turn, is_superseded: Callable[[Entry], bool]) -> None:
        """Discard the parked entries that a peer's manifest shows to be superseded."""
        for full_key in [full_key for full_key, entry in self.parked.items() if is_superseded(entry)]:
            self._discard(turn, full_key)

    def stored(self) -> Iterator[Entry]:
        """Yield the durable parked entries, reading one at a time."""
        after = b""
        while records := self._store.records_after(PARKED_RECORD, after, 1):
            ((after, record),) = records.items()
            yield _decode(record)

    def reload(self) -> None:
        """Read the parked entries from the store, and forget those that are only staged."""
        self.parked = {(entry.keyspace, entry.key): _without_value(entry) for entry in self.stored()}

    def _may_replace(self, entry: Entry) -> bool:
        found_hlc = self._found_hlcs.get((entry.keyspace, entry.key), self._last_hlc)
        # The row's version is unverified, but it may show a timestamp that lies ahead of the clock.
        version = self._store.version_of(entry.keyspace, entry.key)
        return entry.version == version or entry.write_hlc > max(found_hlc, version[0] if version else 0)

    def _discard(self, turn: Turn, full_key: FullKey) -> None:
        del self.parked[full_key]
        turn.stage(RecordRow(PARKED_RECORD, _record_key(full_key), None))


def read_parked(store: Store, full_key: FullKey) -> Entry | None:
    """Return the durable parked entry of a key, if it has one."""
    record = store.record(PARKED_RECORD, _record_key(full_key))
    return _decode(record) if record else None


def _record_key(full_key: FullKey) -> bytes:
    return full_key[0].to_bytes(8, "big") + full_key[1]


def _without_value(entry: Entry) -> Entry:
    return msgspec.structs.replace(entry, value=entry.value and b"")
