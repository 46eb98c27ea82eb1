"""Hides the versions that an unfinished sync has brought, while they would show a conflict that may not exist.

A key that is written again after its delete was purged starts with an empty causal context. On a node that has missed
the delete, the new version is a sibling of the deleted one until a tombstone or the manifest removes that. Such a
version is *withheld*: reads, watchers and writes treat the key as if it had not arrived, so no write supersedes it.

It appears when its rivals are gone, when the head of its origin reaches it, or when the store stops waiting for that
(antientropy/half_syncs.py).
"""

from __future__ import annotations

from contextlib import suppress

from ...antientropy.half_syncs import HalfSyncs
from ...antientropy.pull_session import PullSession
from ...core.component import Component
from ...core.rows import Entry
from ...core.stored_state import StoredState
from ...core.turn import Turn
from ...errors import RequestError
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...limits import WITHHELD_VERSIONS_MAX
from ...replica.entry import WithheldVersion
from ...replica.replica import Replica
from ...replica.store import CorruptRow, Store
from ...replica.vector_checkpoints import is_checkpoint
from ...types import CommitNumber
from .row_repair import newest_rows
from .siblings import ROW_PREFIX_BYTES, KeyVersions

WITHHELD_META_KEY = "withheld"


class WithheldVersions(Component):
    """Maintains `Replica.withheld`. Its hooks must run after those of `half_syncs`, and before the change feed's."""

    def __init__(self, replica: Replica, store: Store, half_syncs: HalfSyncs) -> None:
        self._replica, self._store, self._half_syncs = replica, store, half_syncs
        self._checkpoints, self._withheld = replica.versions.checkpoints, replica.withheld
        self._stored = StoredState(WITHHELD_META_KEY)
        stored = StoredState.decode(store.get_meta(WITHHELD_META_KEY), list[tuple[bytes, WithheldVersion]])
        self._withheld.update(stored)
        self._release()

    def withhold(self, session: PullSession, row: Entry) -> bool:
        """Withhold a staged version if it conflicts with one that its sender has had. Return whether it does."""
        if row.value is None or len(self._withheld) >= WITHHELD_VERSIONS_MAX:
            return False
        prefix, name = row.key[:ROW_PREFIX_BYTES], row.key[ROW_PREFIX_BYTES:]
        live = KeyVersions(newest_rows(self._replica, self._store, prefix, corrupt=[])).live
        version = next((it for it in live if it.name == name), None)
        rivals = {
            it.name: it.counter
            for it in live
            if it is not version
            and prefix + it.name not in self._withheld
            and self._has_had(session, it.entry)
        }
        if version is None or not rivals:
            return False
        self._withheld[row.key] = WithheldVersion(row.origin, row.seq, version.counter, rivals)
        self._stored.is_outdated = True
        return True

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._withheld:
            self._replica.displaced_entries += self._release()  # the change feed reports their keys

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._stored.on_commit_failed()

    def end_turn(self, turn: Turn) -> None:
        if self._stored.is_outdated and turn.rows:
            self._stored.stage(turn, list(self._withheld.items()))

    def _has_had(self, session: PullSession, entry: Entry) -> bool:
        """Return whether the sender's cut covers an entry, or may do so by a checkpoint that has not arrived."""
        return entry.seq <= self._checkpoints.head_in(session.cut, entry.origin) or any(
            is_checkpoint(it) and not self._checkpoints.head_of(it) for it in session.cut
        )

    def _release(self) -> list[Entry]:
        """Stop withholding the versions that are no longer awaited, and return the rows of those that appear."""
        awaited, appeared = self._half_syncs.awaited_heads(), list[Entry]()
        for key, it in list(self._withheld.items()):
            if not self._checkpoints.head_of(it.origin) < it.seq <= awaited.get(it.origin, 0):
                with suppress(CorruptRow):  # reads of the key report it
                    rows = list(self._store.scan(SIBLINGS_KEYSPACE, key[:ROW_PREFIX_BYTES], None))
                    if len(KeyVersions(rows, {key: it}).live) < len(KeyVersions(rows).live):
                        appeared += (row for row in rows if row.key == key)
                del self._withheld[key]
                self._stored.is_outdated = True
        return appeared
