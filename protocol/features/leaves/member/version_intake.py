"""Bounds the stored versions that uploads add to a key of an `fww` or `manual` keyspace.

Each start of a leaf writes a row of its own (see kv/conflicts/siblings.py). A member deletes the rows of its earlier
starts itself, but a leaf cannot tell which rows were its own, so the member that takes an upload deletes them.
"""

from ....core.rows import Entry
from ....core.turn import Turn
from ....expiry_encoding import EARLIEST_HLC
from ....gc.orphan_entry_rewrite import is_closed
from ....keyspaces.definitions import SIBLINGS_KEYSPACE
from ....kv.conflicts.row_names import ROW_NAME_BYTES, RowAuthors
from ....kv.conflicts.siblings import ROW_PREFIX_BYTES, Dot, KeyVersions, version_prefix
from ....kv.conflicts.version_rows import delete_row, newest_rows
from ....limits import CONTEXT_ROWS_MAX
from ....replica.entry import row_bytes
from ....store_wiring import StoreComponents
from ....types import FullKey
from ..link import PAYLOAD_BYTES_MAX
from ..messages import Verdict
from .shares import BYTES_PER_ROW

VERSION_NAMES_MAX = CONTEXT_ROWS_MAX - 64
"""The most version rows that one key may have or refer to in its causal contexts.

With more, a member's write could not supersede them all.
"""
KEY_VERSIONS_BYTES_MAX = PAYLOAD_BYTES_MAX
"""The limit on the total size of one key's stored versions, all of which each read of the key has to load.

An upload is refused if it would make them grow beyond the limit.
"""
SUPERSEDED_ROWS_KEPT = 24
"""How many of the newest superseded versions from leaves a key keeps.

A running leaf can write its row again, and a member that lags should get a later version before the delete.
"""
ABSENT_NAMES_MAX = 128
"""How many versions from leaves a key's causal contexts may refer to without those versions being stored.

A few may still be on their way. Above this limit, the member writes tombstones for them.
"""
READS_PER_UPLOAD = 4
"""How many times a member reads a key's versions for one upload: to check, store, repair and erase them."""


class StoredVersions:
    """The stored versions of one `fww` or `manual` key on a member, and those that the next upload deletes."""

    def __init__(self, root: StoreComponents, authors: RowAuthors, owner: FullKey) -> None:
        self._root = root
        self._replica = root.replica
        self._authors = authors
        self._prefix = version_prefix(owner)
        rows = newest_rows(self._replica, root.store, self._prefix, corrupt=[])
        self._rows = {row.key[ROW_PREFIX_BYTES:]: row for row in rows}
        self._versions = KeyVersions(rows)
        self._obsolete = self._obsolete_names() + self._absent_names()

    @property
    def cost(self) -> int:
        """The work of reading the key's versions for one upload, counted in rows for the rate limit."""
        size = sum(map(row_bytes, self._rows.values()))
        return READS_PER_UPLOAD * (len(self._rows) + size // BYTES_PER_ROW)

    def objection(self, uploaded: list[Entry]) -> tuple[Verdict, str] | None:
        """Return why the `uploaded` rows are not accepted if they would give the key too many or too large versions.

        A member must remain able to read all versions of the key, and to supersede them with one write.
        """
        stored, gone = self._versions, {*self._versions.deleted, *self._obsolete}
        sizes = {name: row_bytes(row) for name, row in self._rows.items()}
        old_bytes = sum(sizes.values())
        sizes |= dict.fromkeys(self._obsolete, 0)
        for entry in uploaded:  # either row may win
            name = entry.key[ROW_PREFIX_BYTES:]
            sizes[name] = max(sizes.get(name, 0), row_bytes(entry))
        if sum(sizes.values()) > max(KEY_VERSIONS_BYTES_MAX, old_bytes):
            return Verdict.REFUSED, "the versions of the key are too large"
        versions, named = KeyVersions(uploaded).all, list[Dot]()
        for version in versions:
            named += (version.name, version.counter), *version.seen.items(), *filter(None, [version.original])
        known = {*stored.superseded, *(version.name for version in stored.all)} - gone
        added = ({name for name, _ in named} - gone).union(version.name for version in versions)
        if len(known | added) > max(VERSION_NAMES_MAX, len(known)):
            return Verdict.REFUSED, "the key has too many versions"
        return self._check_context(named)

    def delete_obsolete(self, turn: Turn) -> None:
        """Write tombstones for a key's obsolete versions from leaves, so that later writes need not list them.

        Each tombstone loses against a later write to its row. The tombstone of a row that is not stored loses against
        any write.
        """
        for name in self._obsolete:
            full_key, row = (SIBLINGS_KEYSPACE, self._prefix + name), self._rows.get(name)
            if self._replica.newest_or_error(full_key) != row:
                continue
            if row is None:
                self._replica.put(turn, full_key, None, 0, EARLIEST_HLC)
            else:
                delete_row(self._replica, turn, row)

    def _obsolete_names(self) -> list[bytes]:
        """Return the names of a key's superseded versions from leaves that can be deleted.

        The newest ones stay, and so do those whose row has a later version on its way.
        """
        superseded, is_retracted = self._versions.superseded, self._replica.retractions.is_retracted
        ages = sorted(
            (version.timestamp, version.name)
            for version in self._versions.all
            if version.counter == superseded.get(version.name) and self._is_of_leaf(version.name)
        )
        return [name for _, name in ages[:-SUPERSEDED_ROWS_KEPT] if not is_retracted(self._rows[name])]

    def _absent_names(self) -> list[bytes]:
        """Return the names of the versions from leaves that a key's causal contexts list, but that are not stored.

        The list is empty unless there are more than `ABSENT_NAMES_MAX`. A leaf that was disconnected brings such
        references back after their tombstones were purged.
        """
        absent = [key for key in self._versions.superseded if key not in self._rows and self._is_of_leaf(key)]
        return absent if len(absent) > ABSENT_NAMES_MAX else []

    def _is_of_leaf(self, name: bytes) -> bool:
        return len(name) == ROW_NAME_BYTES and not self._authors.of(name, self._replica.versions.vector)

    def _check_context(self, named: list[Dot]) -> tuple[Verdict, str] | None:
        """Return why an upload is not accepted if it claims to supersede a member's write that this member lacks.

        If that write has yet to be made, a context that names it would supersede it in advance.
        """
        replica = self._replica
        for name, counter in named:
            for origin in self._authors.of(name, replica.versions.vector):
                is_unknown = counter > replica.versions.max_seq_of(origin)
                if is_unknown and origin == replica.origin:
                    return Verdict.REFUSED, "a write follows one that the member has not made"
                if is_unknown and not is_closed(origin, replica, self._root.cluster):
                    return Verdict.WAITS, "a write follows one that the member has not received yet"
        return None
