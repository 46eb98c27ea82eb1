"""What is on its way to the disk: the entries of a replica, and what will be true when a commit is durable."""

from __future__ import annotations

import msgspec

from ..effects import Entry
from ..keyspaces.names import COUNTERS, SYSTEM_KEYSPACE, VERSIONS
from ..types import CommitNumber, Slot
from .coverage import Coverage
from .entry import NEVER_MS
from .store import Origin
from .tally import TallySum

GROUP_BYTES = 16
"""The hidden rows of one counter, or of the versions of one key, have at least so much of their keys in common."""
_GROUPED = frozenset((COUNTERS, VERSIONS))


class Block(msgspec.Struct, frozen=True, array_like=True):
    """Numbers and stamps up to these are reserved: a later start begins behind them."""

    lineage: int = 0
    seq: int = 0
    hlc: int = 0

    @classmethod
    def decode(cls, stored: bytes | None) -> Block:
        return msgspec.msgpack.decode(stored, type=cls) if stored else cls()


class Staged(msgspec.Struct, frozen=True, gc=False):
    """An entry on its way to the disk."""

    number: CommitNumber
    entry: Entry


class Overlay:
    """The newest entry of each key that is on its way to the disk."""

    def __init__(self) -> None:
        self.by_slot: dict[Slot, Staged] = {}
        self.dropped: dict[Slot, CommitNumber] = {}
        """The keys whose entries are about to leave it. What is in `by_slot` came after that."""
        self._groups: dict[Slot, set[bytes]] = {}
        """The keys of the hidden rows among them, by how they begin."""
        self.definitions: set[bytes] = set()
        """The keys among them that say what names of keyspaces mean. They hold only when they are stored."""

    def add(self, entry: Entry, number: CommitNumber) -> None:
        self.by_slot[entry.keyspace, entry.key] = Staged(number, entry)
        if entry.keyspace in _GROUPED:
            self._groups.setdefault((entry.keyspace, entry.key[:GROUP_BYTES]), set()).add(entry.key)
        elif entry.keyspace == SYSTEM_KEYSPACE:
            self.definitions.add(entry.key)

    def release(self, entries: list[Entry], number: CommitNumber) -> list[bytes]:
        """This commit is durable; a later one may have newer entries. Returns its keys of the hidden keyspace."""
        by_slot = self.by_slot
        for entry in entries:
            staged = by_slot.get(slot := (entry.keyspace, entry.key))
            if staged is not None and staged.number == number:
                del by_slot[slot]
                if entry.keyspace in _GROUPED:
                    self._ungroup(entry)
        defining = [it.key for it in entries if it.keyspace == SYSTEM_KEYSPACE]
        if defining:
            self.definitions -= {key for key in defining if (SYSTEM_KEYSPACE, key) not in by_slot}
        return defining

    def _ungroup(self, entry: Entry) -> None:
        group = (entry.keyspace, entry.key[:GROUP_BYTES])
        self._groups[group].remove(entry.key)
        if not self._groups[group]:
            del self._groups[group]

    def rows(self, keyspace: int, begin: bytes) -> dict[bytes, Entry]:
        """The hidden rows whose keys begin so, whoever wrote them."""
        keys = sorted(self._groups.get((keyspace, begin[:GROUP_BYTES]), ()))
        return {key: self.by_slot[keyspace, key].entry for key in keys if key.startswith(begin)}


class Pending(msgspec.Struct):
    """What will be true when one commit is durable."""

    number: CommitNumber
    change: TallySum
    entries: list[Entry]
    covered: dict[Origin, Coverage]
    own: list[Entry]
    tops: dict[Origin, int] = {}
    """The highest entry of each origin that came from others."""
    dropped: list[Entry] = []
    vanished: list[Entry] = []
    repeated: set[Entry] = set()
    """What voters have decided, and another of them has stored again: it changes nothing."""
    reserved: Block | None = None
    size: int = 0
    expires_ms: int = NEVER_MS
    """When the first of its entries expires, or of those that they replace: no sweep goes past that before."""
    compared_ms: int = NEVER_MS
    """The same for those that still count in the row digest."""
    erasable_ms: int = NEVER_MS
    """When the first of its values ends. It may have ended already."""

    @property
    def news(self) -> list[Entry]:
        return [it for it in self.entries if it not in self.repeated] if self.repeated else self.entries
