"""Keeps the stored rows of a key with siblings consistent, although they arrive and disappear one at a time.

Two rules are restored in the commit that would break them:

- When a version row is removed, so are the versions that only it superseded. Otherwise they would become siblings
  again, if only until their own tombstones arrive.
- A key with a live sibling has a placeholder with a value. A delete leaves an ordinary tombstone there, which
  listings skip at no cost, and which may win against the placeholder of a write that the delete had not seen.
"""

from contextlib import suppress

from ...antientropy.write_readiness import Readiness
from ...core.component import Component
from ...core.rows import Entry
from ...core.turn import Turn
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...limits import GC_ROWS_MAX, HIDDEN_KEYS_MAX
from ...replica.observers import AdoptedKey, DataTypeRepair
from ...replica.replica import Replica
from ...replica.store import CorruptRow, Store
from ...types import FullKey
from .erasure import ValueEraser
from .siblings import ROW_PREFIX_BYTES, KeyVersions, version_prefix
from .superseded import SupersededVersions
from .version_rows import delete_row, newest_rows


class SiblingRepair(Component, DataTypeRepair):
    """Notes the version rows and placeholders that a turn removes, and repairs their keys at its end."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        readiness: Readiness,
        superseded: SupersededVersions,
        eraser: ValueEraser,
    ) -> None:
        self._superseded, self._eraser = superseded, eraser
        self._replica = replica
        self._store = store
        self._readiness = readiness
        self._removed: dict[bytes, list[Entry]] = {}
        """The version rows that this turn has deleted or dropped, by the prefix of their key."""
        self._hidden: dict[FullKey, int] = {}
        """The keys whose placeholder has lost, with their policy tags. `PlaceholderScan` finds any others."""

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        if new is not None and (new.value is not None or new.is_versioned):
            return
        if old.keyspace == SIBLINGS_KEYSPACE and old.value is not None:
            self._removed.setdefault(old.key[:ROW_PREFIX_BYTES], []).append(old)
        elif old.is_versioned:
            self._note_hidden(old)

    def on_outranked(self, entry: Entry, current: Entry) -> None:
        if entry.is_versioned and not current.is_versioned:
            self._note_hidden(entry)

    def on_adopted(self, turn: Turn, key: AdoptedKey) -> None:
        if key.sibling_tag is not None:
            with suppress(CorruptRow):  # reads of the key report it
                if self.reveal_if_live(turn, key.full_key, key.sibling_tag).overwritten:
                    self._eraser.schedule(key.full_key, key.sibling_tag)

    def end_turn(self, turn: Turn) -> None:
        if self._removed:
            for prefix, rows in list(self._removed.items()):
                self._remove_superseded(turn, prefix, rows)
            self._removed.clear()
        if self._hidden and self._readiness.may_write_keys(turn):
            for _ in range(min(len(self._hidden), GC_ROWS_MAX)):
                with suppress(CorruptRow):  # reads of the key report it
                    self.reveal_if_live(turn, *self._hidden.popitem())

    def reveal_if_live(self, turn: Turn, full_key: FullKey, policy_tag: int) -> KeyVersions:
        """Return the versions of a key, and give its placeholder a value if one is live. Raises `CorruptRow`."""
        versions = KeyVersions(newest_rows(self._replica, self._store, version_prefix(full_key)))
        if versions.live and (
            (placeholder := self._replica.newest(full_key)) is None or placeholder.value is None
        ):
            self._replica.put(turn, full_key, b"", policy_tag)
        return versions

    def _note_hidden(self, placeholder: Entry) -> None:
        full_key = placeholder.keyspace, placeholder.key
        if len(self._hidden) < HIDDEN_KEYS_MAX and not self._replica.is_mirrored(full_key):
            self._hidden[full_key] = placeholder.expires_ms

    def _remove_superseded(self, turn: Turn, prefix: bytes, removed: list[Entry]) -> None:
        replica = self._replica
        rows = {entry.key: entry for entry in newest_rows(replica, self._store, prefix, corrupt=[])}
        gone = {
            entry.key: entry for entry in removed if entry.key not in rows or rows[entry.key].value is None
        }
        before = KeyVersions((rows | gone).values())
        if any(replica.is_mirrored((version.entry.keyspace, version.entry.key)) for version in before.all):
            self._report_vanished(turn, prefix, gone, before)  # a member removes the others
            return
        self._superseded.remember(turn, prefix, gone.values(), before)
        siblings = {version.name for version in before.siblings}
        # A manifest has dropped the row, and will drop the others. A tombstone may be all that a peer ever gets.
        is_replicated = any(key in rows for key in gone) and self._readiness.may_write_keys(turn)
        remaining = KeyVersions(rows.values())
        while exposed := [
            rows.pop(prefix + version.name) for version in remaining.siblings if version.name not in siblings
        ]:
            self._superseded.remember(turn, prefix, exposed, before)
            for row in exposed:
                if is_replicated and not replica.retractions.is_retracted(row):
                    delete_row(replica, turn, row)
                else:
                    replica.drop(turn, row)
            remaining = KeyVersions(rows.values())
        self._report_vanished(turn, prefix, gone, before)

    def _report_vanished(
        self, turn: Turn, prefix: bytes, gone: dict[bytes, Entry], before: KeyVersions
    ) -> None:
        for version in before.live:
            if prefix + version.name in gone:  # this node has never had the delete
                self._replica.commits.of(turn).displaced_entries.append(gone[prefix + version.name])
                self._replica.force_watch_resync(turn, version.entry.keyspace)
