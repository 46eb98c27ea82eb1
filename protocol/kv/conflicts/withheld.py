"""Hides the versions that an unfinished sync has brought, while they would show a conflict that may not exist.

A key that is written again after its delete was purged starts with an empty causal context. On a node that has missed
the delete, the new version is a sibling of the deleted one until a tombstone or the manifest removes that. Such a
version is *withheld*: reads, watchers and writes treat the key as if it had not arrived, so no write supersedes it.

The live versions with which it conflicts are its *rivals*. A withheld version appears when its rivals are gone, when
the version vector covers it, or when the store stops waiting for the rest of the sync (antientropy/half_syncs.py).

Only `WITHHELD_VERSIONS_MAX` versions are listed with their rivals. The others are *unlisted*: only a range of their
sequence numbers is kept for each origin, and every version outside those ranges counts as their rival. All versions
in a range appear together, and are then reported to the watchers a few at a time.

Gossip could deliver such a version early too, so a gossiped version that may cause a false conflict is left to
anti-entropy. If the sender of the sync is gone, its versions stay withheld while it is a member, because the
remaining nodes may be the ones that are cut off.
"""

from collections import deque
from contextlib import suppress
from itertools import islice, takewhile

from ...antientropy.half_syncs import HalfSyncs
from ...antientropy.pull_session import PullSession
from ...core.component import Component
from ...core.rows import Entry
from ...core.stored_state import StoredState
from ...core.turn import Turn
from ...errors import RequestError
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...limits import WITHHELD_REPORTED_MAX, WITHHELD_VERSIONS_MAX
from ...replica.entry import WithheldVersion
from ...replica.replica import Replica
from ...replica.seq_ranges import SeqRange
from ...replica.store import CorruptRow, Origin, Store
from ...replica.vector_checkpoints import is_checkpoint
from ...types import CommitNumber
from .siblings import ROW_PREFIX_BYTES, KeyVersion, KeyVersions
from .version_rows import newest_rows

WITHHELD_META_KEY = "withheld"
UNLISTED_META_KEY = "withheld_ranges"


class WithheldVersions(Component):
    """Maintains `Replica.withheld`. Its hooks must run after those of `half_syncs`, and before the change feed's."""

    def __init__(self, replica: Replica, store: Store, half_syncs: HalfSyncs) -> None:
        self._replica = replica
        self._store = store
        self._half_syncs = half_syncs
        self._checkpoints, self._withheld = replica.versions.checkpoints, replica.withheld
        self._stored = StoredState(WITHHELD_META_KEY)
        stored = StoredState.decode(store.get_meta(WITHHELD_META_KEY), list[tuple[bytes, WithheldVersion]])
        self._withheld.update(stored)
        self._stored_unlisted = StoredState(UNLISTED_META_KEY)
        self._unlisted_keyspaces: set[int] = set()
        for origin, seqs, keyspaces in StoredState.decode(
            store.get_meta(UNLISTED_META_KEY), list[tuple[Origin, SeqRange, list[int]]]
        ):
            self._withheld.unlisted[origin] = seqs
            self._unlisted_keyspaces.update(keyspaces)
        self._unreported: deque[tuple[Origin, SeqRange]] = deque()
        """The ranges of versions that are no longer withheld, and have yet to be reported to watchers.

        A watcher that resumes later has to resync.
        """
        self._release()

    def withhold(self, session: PullSession, row: Entry) -> bool:
        """Hide a staged version if it conflicts with one that the sender has had. Return whether it is hidden."""
        if row.value is None:
            return False
        prefix, name = row.key[:ROW_PREFIX_BYTES], row.key[ROW_PREFIX_BYTES:]
        live = KeyVersions(self.rows_of_key(row)).live
        version = next((version for version in live if version.name == name), None)
        rivals = {
            key_version.name: key_version.counter
            for key_version in live
            if key_version is not version
            and prefix + key_version.name not in self._withheld
            and self._has_had(session, key_version.entry)
        }
        if version is None or not rivals:
            return False
        if len(self._withheld) < WITHHELD_VERSIONS_MAX or self._withheld.get(row.key):
            self._withheld[row.key] = WithheldVersion(row.origin, row.seq, version.counter, rivals)
            self._stored.is_outdated = True
        else:
            first, last = self._withheld.unlisted.get(row.origin, (row.seq, row.seq))
            self._withheld.unlisted[row.origin] = (min(first, row.seq), max(last, row.seq))
            self._unlisted_keyspaces.add(version.entry.keyspace)
            self._stored_unlisted.is_outdated = True
        return True

    def has_rival(self, row: Entry) -> bool:
        """Return whether `row` is a version that conflicts with a local one that the writer of `row` may have purged.

        If the context of `row` names the local version's row, the writer had not purged that row, so the conflict is
        real and does not count here.
        """
        live, name = self._live_with(row), row.key[ROW_PREFIX_BYTES:]
        version = next((version for version in live if version.name == name), None)
        return version is not None and any(
            key_version is not version and key_version.name not in version.seen for key_version in live
        )

    def rows_of_key(self, row: Entry) -> list[Entry]:
        """Return the intact version rows, stored or staged, of the key that `row` belongs to."""
        return newest_rows(self._replica, self._store, row.key[:ROW_PREFIX_BYTES], corrupt=[])

    def find_unlisted(self, key: bytes) -> WithheldVersion | None:
        """Describe the version in the row `key` if it is hidden until a sync ends, but has no record of its own.

        Beyond `WITHHELD_VERSIONS_MAX`, only ranges of sequence numbers are recorded. The result has the version's
        writer and sequence number, and the versions with which it conflicts. It is None for any other row. Both
        stored and staged rows are searched, because the caller may be reading either.
        """
        prefix = key[:ROW_PREFIX_BYTES]
        stored = self._store.scan(SIBLINGS_KEYSPACE, prefix, None, [])
        rows = [*stored, *self._replica.staging.rows_with_prefix(SIBLINGS_KEYSPACE, prefix).values()]
        if (row := next((row for row in rows if row.key == key and self._is_unlisted(row)), None)) is None:
            return None
        others = (
            row
            for row in rows
            if row.key != key and not (self._is_unlisted(row) or self._withheld.get(row.key))
        )
        return WithheldVersion(
            row.origin, row.seq, 0, {version.name: version.counter for version in KeyVersions(others).all}
        )

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._withheld:
            self._replica.displaced_entries += self._release()  # the change feed reports their keys
        if self._withheld.unlisted:
            self._release_unlisted(turn)
        if self._unreported:
            self._report_released(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._stored.on_commit_failed()
        self._stored_unlisted.on_commit_failed()

    def end_turn(self, turn: Turn) -> None:
        if self._stored.is_outdated and turn.rows:
            self._stored.stage(turn, list(self._withheld.items()))
        if self._stored_unlisted.is_outdated and turn.rows:
            self._stage_unlisted(turn)

    def _live_with(self, row: Entry) -> list[KeyVersion]:
        """Return the live versions that a key would have with `row` stored, or [] if `row` holds no version."""
        if row.keyspace != SIBLINGS_KEYSPACE or row.value is None:
            return []
        return KeyVersions([row, *(entry for entry in self.rows_of_key(row) if entry.key != row.key)]).live

    def _is_unlisted(self, row: Entry) -> bool:
        first, last = self._withheld.unlisted.get(row.origin, (1, 0))
        return first <= row.seq <= last

    def _release_unlisted(self, turn: Turn) -> None:
        awaited, unlisted = self._half_syncs.awaited_heads(), self._withheld.unlisted
        for origin, (first, last) in list(unlisted.items()):
            head = self._checkpoints.head_of(origin)
            if max(head + 1, first) > min(last, awaited.get(origin, 0)):
                self._unreported.append((origin, unlisted.pop(origin)))
                self._stored_unlisted.is_outdated = True
                for keyspace in sorted(self._unlisted_keyspaces):
                    self._replica.force_watch_resync(turn, keyspace)
        if not unlisted:
            self._unlisted_keyspaces.clear()

    def _report_released(self, turn: Turn) -> None:
        """Pass some of the rows that are no longer withheld to the change feed.

        This method runs only after a commit, so it requests another commit if rows remain.
        """
        origin, (first, last) = self._unreported.popleft()
        stored = takewhile(lambda entry: entry.seq <= last, self._store.by_origin(origin, first - 1, []))
        rows = list(islice(stored, WITHHELD_REPORTED_MAX))
        self._replica.displaced_entries += (row for row in rows if len(self._live_with(row)) > 1)
        if len(rows) == WITHHELD_REPORTED_MAX:
            self._unreported.appendleft((origin, (rows[-1].seq + 1, last)))
        if self._unreported:
            self._stage_unlisted(turn)
            turn.flush_now()

    def _stage_unlisted(self, turn: Turn) -> None:
        keyspaces = sorted(self._unlisted_keyspaces)
        self._stored_unlisted.stage(
            turn, [(*unlisted, keyspaces) for unlisted in self._withheld.unlisted.items()]
        )

    def _has_had(self, session: PullSession, entry: Entry) -> bool:
        """Return whether the sender's cut covers an entry, or may do so by a checkpoint that has not arrived."""
        return entry.seq <= self._checkpoints.head_in(session.cut, entry.origin) or any(
            is_checkpoint(origin) and not self._checkpoints.head_of(origin) for origin in session.cut
        )

    def _release(self) -> list[Entry]:
        """Stop withholding the versions that are no longer awaited, and return the rows of those that appear."""
        awaited, appeared = self._half_syncs.awaited_heads(), list[Entry]()
        for key, version in list(self._withheld.items()):
            if not self._checkpoints.head_of(version.origin) < version.seq <= awaited.get(version.origin, 0):
                with suppress(CorruptRow):  # reads of the key report it
                    rows = list(self._store.scan(SIBLINGS_KEYSPACE, key[:ROW_PREFIX_BYTES], None))
                    if len(KeyVersions(rows, {key: version}).live) < len(KeyVersions(rows).live):
                        appeared += (row for row in rows if row.key == key)
                del self._withheld[key]
                self._stored.is_outdated = True
        return appeared
