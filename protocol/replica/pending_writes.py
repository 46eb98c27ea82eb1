"""The replica's state that is not durable yet: staged entries, and the effects of each pending commit."""

from bisect import bisect_left
from collections import deque

import msgspec

from ..collections.layout import PREFIX_BYTES
from ..core.rows import Entry, RowBlock
from ..core.turn import Turn
from ..keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE, SYSTEM_KEYSPACE
from ..types import CommitNumber, FullKey
from .digests import is_version_tombstone
from .entry import NEVER_MS, ROW_OVERHEAD_BYTES, has_purgeable_value
from .seq_ranges import Coverage
from .store import Origin

GROUP_PREFIX_BYTES = 16
"""The minimum length of the key prefix shared by the internal rows of one counter, or of one key's siblings."""
_GROUPED_KEYSPACES = frozenset((COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE))


class StagedEntries:
    """The newest entry of each key that has been submitted to the store but is not durable yet."""

    def __init__(self) -> None:
        self.by_full_key: dict[FullKey, Entry] = {}
        self.dropped: dict[FullKey, CommitNumber] = {}
        """The keys whose entries are being removed from the store, with the commit that does so.

        An entry in `by_full_key` is newer than the removal.
        """
        self._groups: dict[FullKey, set[bytes]] | None = None
        """The value of `groups`. It is built on first use, and reset to None when nothing is staged."""
        self.system_keys: set[bytes] = set()
        """The staged keys of the system keyspace, such as keyspace definitions.

        They take effect only when durable.
        """
        self.members: dict[bytes, dict[bytes, Entry]] = {}
        """The staged collection rows, by the collection's prefix and the row's key."""
        self.changed_members: list[bytes] = []
        """The keys of the collection rows that were staged or dropped since collections/cache.py last consumed this
        list.
        """
        self.changed_counters: dict[bytes, set[bytes]] = {}
        """By the prefix of each counter whose sum is cached, the keys of its rows that were staged or dropped since
        kv/counters/sums.py last read them.
        """
        self.blocks: list[tuple[CommitNumber, RowBlock]] = []
        """The staged blocks of a snapshot in key order, with their commits. There are none after the first sync.

        `by_full_key` and `dropped` are newer than any block.
        """
        self.committed_blocks: list[RowBlock] = []
        """The blocks of the last durable commit. `Replica.committed_entries` does not include their rows."""

    def get(self, full_key: FullKey) -> Entry | None:
        """Return the newest staged entry of a key, which may be part of a block."""
        entry, blocks = self.by_full_key.get(full_key), self.blocks
        if entry is not None or not blocks or full_key in self.dropped:
            return entry
        index = bisect_left(blocks, full_key, key=lambda staged: (staged[1].keyspace, staged[1].keys[-1]))
        return blocks[index][1].get(*full_key) if index < len(blocks) else None

    def entries(self, keyspace: int | None = None) -> list[Entry]:
        """Return the newest staged entry of each key in `keyspace`, or in all keyspaces."""
        entries = [entry for entry in self.by_full_key.values() if keyspace in (None, entry.keyspace)]
        for _, block in self.blocks:
            if keyspace in (None, block.keyspace):
                for entry in block.entries():
                    if (
                        full_key := (entry.keyspace, entry.key)
                    ) not in self.by_full_key and full_key not in self.dropped:
                        entries.append(entry)
        return entries

    def release_blocks(self, number: CommitNumber) -> None:
        """Move the blocks of the commits up to `number`, which are durable now, to `committed_blocks`."""
        if self.blocks or self.committed_blocks:
            self.committed_blocks = [block for commit, block in self.blocks if commit <= number]
            del self.blocks[: len(self.committed_blocks)]

    def holds(self, entry: Entry) -> bool:
        """Return whether exactly this entry is staged.

        A staged entry may already be readable from the store before its commit is reported as durable.
        """
        return self.get((entry.keyspace, entry.key)) == entry

    def add(self, entry: Entry) -> Entry | None:
        """Make `entry` the newest of its key, and return the entry that it replaces in `by_full_key`, if any."""
        keyspace = entry.keyspace
        replaced = self.by_full_key.get(full_key := (keyspace, entry.key))
        self.by_full_key[full_key] = entry
        if keyspace == SYSTEM_KEYSPACE:
            self.system_keys.add(entry.key)
        elif keyspace == MEMBERS_KEYSPACE:
            self.members.setdefault(entry.key[:PREFIX_BYTES], {})[entry.key] = entry
            self.changed_members.append(entry.key)
        elif keyspace in _GROUPED_KEYSPACES:
            if keyspace == COUNTERS_KEYSPACE:
                self._log_counter_row(entry.key)
            if self._groups is not None:
                _group(self._groups, entry)
        return replaced

    def drop(self, full_key: FullKey, number: CommitNumber) -> None:
        """Hide the entry of a key, which the commit with this number removes from the store."""
        if staged := self.by_full_key.get(full_key):
            self.release([staged])
        self.dropped[full_key] = number
        self._log_change(*full_key)

    def discard(self, entries: list[Entry]) -> None:
        """Unstage entries that will not be stored."""
        self.release(entries)
        for entry in entries:
            self._log_change(entry.keyspace, entry.key)

    def _log_change(self, keyspace: int, key: bytes) -> None:
        if keyspace == MEMBERS_KEYSPACE:
            self.changed_members.append(key)
        elif keyspace == COUNTERS_KEYSPACE:
            self._log_counter_row(key)

    def _log_counter_row(self, key: bytes) -> None:
        if (changed := self.changed_counters.get(key[:GROUP_PREFIX_BYTES])) is not None:
            changed.add(key)

    def release(self, entries: list[Entry]) -> list[bytes]:
        """Unstage entries that have become durable, and return their keys in the system keyspace.

        A newer entry that a later commit has staged for the same key stays.
        """
        by_full_key, groups = self.by_full_key, self._groups
        for entry in entries:
            if by_full_key.get(full_key := (entry.keyspace, entry.key)) is entry:
                del by_full_key[full_key]
                if groups and entry.keyspace in _GROUPED_KEYSPACES:
                    _ungroup(groups, entry)
                elif entry.keyspace == MEMBERS_KEYSPACE:
                    _remove_member(self.members, entry.key)
        if not by_full_key:
            self._groups = None
        if not self.system_keys:
            return []
        system_keys = [entry.key for entry in entries if entry.keyspace == SYSTEM_KEYSPACE]
        self.system_keys -= {key for key in system_keys if (SYSTEM_KEYSPACE, key) not in by_full_key}
        return system_keys

    @property
    def groups(self) -> dict[FullKey, set[bytes]]:
        """The keys of the staged counter and sibling rows, by keyspace and key prefix."""
        if self._groups is None:
            self._groups = {}
            for entry in self.by_full_key.values():
                _group(self._groups, entry)
        return self._groups

    def rows_with_prefix(self, keyspace: int, prefix: bytes) -> dict[bytes, Entry]:
        """Return the staged counter or sibling rows, from any author, whose keys start with `prefix`."""
        keys = sorted(self.groups.get((keyspace, prefix[:GROUP_PREFIX_BYTES]), ()))
        return {key: self.by_full_key[keyspace, key] for key in keys if key.startswith(prefix)}


def _group(groups: dict[FullKey, set[bytes]], entry: Entry) -> None:
    if entry.keyspace in _GROUPED_KEYSPACES:
        groups.setdefault((entry.keyspace, entry.key[:GROUP_PREFIX_BYTES]), set()).add(entry.key)


def _ungroup(groups: dict[FullKey, set[bytes]], entry: Entry) -> None:
    group = (entry.keyspace, entry.key[:GROUP_PREFIX_BYTES])
    groups[group].remove(entry.key)
    if not groups[group]:
        del groups[group]


def _remove_member(members: dict[bytes, dict[bytes, Entry]], key: bytes) -> None:
    rows = members[key[:PREFIX_BYTES]]
    del rows[key]
    if not rows:
        del members[key[:PREFIX_BYTES]]


class PendingCommit(msgspec.Struct):
    """The changes to apply to the replica's state when one commit becomes durable."""

    number: CommitNumber
    entries: list[Entry]
    covered: dict[Origin, Coverage]
    own_entries: list[Entry]
    max_seqs: dict[Origin, int] = {}
    """For each origin, the highest sequence number among this commit's entries from peers."""
    dropped: list[Entry] = []
    displaced_entries: list[Entry] = []
    duplicates: set[Entry] = set()
    """Entries that only repeat a committed value that another voter has already written, and so change nothing."""
    size: int = 0
    first_expiry_ms: int = NEVER_MS
    """The earliest expiry among the values in this commit. It may already be in the past."""

    def add(self, entries: list[Entry]) -> int:
        """Add entries to this commit, and return the sum of their `row_bytes`."""
        size = ROW_OVERHEAD_BYTES * len(entries)
        for entry in entries:
            size += len(entry.key) + len(entry.value or b"") + len(entry.source)
            if 0 < entry.expires_ms < self.first_expiry_ms and has_purgeable_value(entry):
                self.first_expiry_ms = entry.expires_ms
        self.size += size
        self.entries += entries
        return size

    def record_displaced(self, old: Entry, new: Entry) -> None:
        """Keep `old`, which `new` replaces, if it belongs in `Replica.displaced_entries`."""
        is_deleted = new.value is None and (new.keyspace == COUNTERS_KEYSPACE or is_version_tombstone(new))
        if is_deleted or (new.keyspace == MEMBERS_KEYSPACE and old.value):
            self.displaced_entries.append(old)

    @property
    def new_entries(self) -> list[Entry]:
        return (
            [entry for entry in self.entries if entry not in self.duplicates]
            if self.duplicates
            else self.entries
        )


class CommitQueue:
    """The replica's commits that are not durable yet."""

    def __init__(self) -> None:
        self.sealed: deque[PendingCommit] = deque()
        """The commits of finished turns, oldest first."""
        self.open: PendingCommit | None = None
        """The commit of the current turn, or None if the turn has staged nothing for the replica."""

    def of(self, turn: Turn) -> PendingCommit:
        """Return the commit of the current turn, opening one if necessary."""
        if self.open is None:
            self.open = PendingCommit(turn.commit_number, [], {}, [])
        return self.open


class WriteBacklog(msgspec.Struct):
    """The size of the entries that wait for the disk. All stores of a node share one, as they share the disk."""

    staged_bytes: int = 0
