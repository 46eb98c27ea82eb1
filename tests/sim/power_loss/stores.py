"""Variants of the store's `StoreWriter`: correct ones, and mutants that prove that the power-loss checks can fail."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from peernode.store.changes import Changes
from peernode.store.tables import ROOT
from peernode.store.writer import StoreWriter

from .journal_mutants import JOURNAL_MUTANTS

CHECKPOINT_GROUPS = 4
DROP_SHARD_TABLES = "".join(
    f"DROP TABLE {table};"
    for table in ("replica", "shard_entry", "shard_origin", "shard_mark", "shard_record")
)


class GoesBack(StoreWriter):
    """A correct store that downgrades its file to schema 1 on close, so that the next start runs a migration."""

    def __init__(self, path: Path) -> None:
        copy = path.with_name(f"{path.name}.v1")
        if copy.exists():
            with closing(sqlite3.connect(f"file:{copy}?immutable=1", uri=True)) as backup:
                if backup.execute("PRAGMA integrity_check").fetchall() != [("ok",)]:
                    raise sqlite3.DatabaseError("the copy is damaged")
                if backup.execute("PRAGMA user_version").fetchall() != [(1,)]:
                    raise sqlite3.DatabaseError("the copy has another schema")
        super().__init__(path)

    def close(self) -> None:
        columns = "".join(
            f"ALTER TABLE {table} DROP COLUMN checksum;" for table in ("origin", "mark", "record")
        )
        columns += "DROP INDEX entry_blob;DROP INDEX entry_member;ALTER TABLE entry DROP COLUMN source;"
        columns += "DROP INDEX entry_present;DROP INDEX entry_marker;ALTER TABLE origin DROP COLUMN gone;"
        columns += DROP_SHARD_TABLES
        self._connection.executescript(
            f"BEGIN;{columns}ALTER TABLE entry DROP COLUMN renews;PRAGMA user_version=1;COMMIT;"
        )
        self.wal.truncate()
        super().close()


class Sharded(StoreWriter):
    """A correct store whose commits include shard rows. It erases after each purge, independently of the clock."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.eraser.due_in_s = lambda: 0.0 if self.eraser._is_pending else None  # type: ignore[method-assign]


class ShardedSeparately(Sharded):
    """Mutant that commits the rows of shard replicas after those of the root store, in a second transaction."""

    def _transact(self, changes: Changes) -> float:
        root = Changes()
        root.stores[ROOT] = changes.stores[ROOT]
        return super()._transact(root) + super()._transact(changes)


class SyncsAtCheckpoints(StoreWriter):
    """Mutant with `synchronous=NORMAL`: a commit returns once it is written, but becomes durable only later."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._connection.execute("PRAGMA synchronous=NORMAL")


class NeverSyncs(StoreWriter):
    """Mutant with `synchronous=OFF`: nothing is synced, not even at a checkpoint."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._connection.execute("PRAGMA synchronous=OFF")


class CommitsLater(StoreWriter):
    """Mutant that acknowledges writes while their transaction is open. The next write, or `close`, commits it."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.wal.truncate = self._commit_pending  # type: ignore[method-assign]

    def close(self) -> None:
        self._commit_pending()
        super().close()

    def _transact(self, changes: Changes) -> float:
        if not self.can_append:
            return super()._transact(changes)
        self._commit_pending()
        self._connection.execute("BEGIN IMMEDIATE")
        self._tables.write(changes)
        return 0.0

    def _commit_pending(self) -> None:
        if self._connection.in_transaction:
            self._connection.execute("COMMIT")


class CommitsInHalves(StoreWriter):
    """Mutant that splits each commit into two transactions, and acknowledges it when both are durable."""

    def _transact(self, changes: Changes) -> float:
        metadata = Changes()
        metadata.stores[ROOT].metadata = changes.stores[ROOT].metadata
        return super()._transact(metadata) + super()._transact(changes)


class CheckpointsUnsynced(StoreWriter):
    """Mutant that syncs each commit, but does not sync the database at a checkpoint before it reuses the WAL."""

    _groups = 0

    def _transact(self, changes: Changes) -> float:
        sync_s = super()._transact(changes)
        self._groups += 1
        if self._groups % CHECKPOINT_GROUPS == 0:
            self._connection.execute("PRAGMA synchronous=OFF")
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            self._connection.execute("PRAGMA synchronous=FULL")
        return sync_s


class StartsClean(StoreWriter):
    """Mutant that deletes the WAL at startup, as if it were a stale temporary file."""

    def __init__(self, path: Path) -> None:
        path.with_name(f"{path.name}-wal").unlink(missing_ok=True)
        super().__init__(path)


class KeepsAJournal(StoreWriter):
    """Mutant with a rollback journal and `synchronous=FULL`. Deleting the journal commits, but is not synced."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.wal._guard_connection.close()
        self._connection.execute("PRAGMA journal_mode=DELETE")
        self._inodes[f"{path}-wal"] = 0


class KeepsItsJournalInMemory(StoreWriter):
    """Mutant with an in-memory journal: pages are overwritten in place with no copy of their old content on disk."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.wal._guard_connection.close()
        self._connection.execute("PRAGMA journal_mode=MEMORY")
        self._inodes[f"{path}-wal"] = 0


class MovesOften(StoreWriter):
    """A correct store that checkpoints after every second transaction, so that short runs cover checkpoints."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.wal.checkpoint_if_due = self.shorten  # type: ignore[method-assign]
        self._groups = 0

    def shorten(self) -> None:
        self._groups += 1
        if self._groups % 2 == 0:
            self.wal._checkpoint("PASSIVE")


class IgnoresFailedCheckpoints(MovesOften):
    """Mutant that ignores failed checkpoints, as SQLite does for automatic ones.

    It assumes that the WAL still has all the data, and that the next checkpoint may succeed.
    """

    def shorten(self) -> None:
        with suppress(sqlite3.OperationalError):
            super().shorten()


STORES: dict[str, type[StoreWriter]] = {
    store.__name__: store
    for store in (
        StoreWriter,
        GoesBack,
        Sharded,
        ShardedSeparately,
        MovesOften,
        IgnoresFailedCheckpoints,
        SyncsAtCheckpoints,
        NeverSyncs,
        CommitsLater,
        CommitsInHalves,
        CheckpointsUnsynced,
        StartsClean,
        KeepsAJournal,
        KeepsItsJournalInMemory,
        *JOURNAL_MUTANTS,
    )
}
