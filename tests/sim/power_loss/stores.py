"""Variants of the store's `StoreWriter`: correct ones, and mutants that prove that the power-loss checks can fail."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from peernode.protocol.core.effects import ShardRows, Stage
from peernode.store.writer import StoreWriter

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
    """A correct store whose commits include shard rows. It erases after each commit, independently of the clock."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.eraser.due_in_s = lambda: None  # type: ignore[method-assign]

    def apply(self, stages: Iterable[Stage]) -> None:
        super().apply(stages)
        self.eraser.erase()


class ShardedSeparately(Sharded):
    """Mutant that commits the rows of shard replicas after those of the root store, in a second transaction."""

    def _transact(self, stages: Iterable[Stage]) -> None:
        for stage in stages:
            for is_shard in (False, True):
                rows = tuple(row for row in stage.rows if isinstance(row, ShardRows) == is_shard)
                super()._transact([Stage(stage.commit_number, rows)])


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

    def _transact(self, stages: Iterable[Stage]) -> None:
        self._commit_pending()
        self._connection.execute("BEGIN IMMEDIATE")
        written, _ = self._write(stages)
        for changes in written:
            changes.origins.stored_count = changes.origin_count

    def _commit_pending(self) -> None:
        if self._connection.in_transaction:
            self._connection.execute("COMMIT")


class CommitsInHalves(StoreWriter):
    """Mutant that splits each commit into two transactions, and acknowledges it when both are durable."""

    def _transact(self, stages: Iterable[Stage]) -> None:
        for stage in stages:
            half = len(stage.rows) // 2
            for rows in (stage.rows[:half], stage.rows[half:]):
                super()._transact([Stage(stage.commit_number, rows)])


class CheckpointsUnsynced(StoreWriter):
    """Mutant that syncs each commit, but does not sync the database at a checkpoint before it reuses the WAL."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._groups = 0

    def _transact(self, stages: Iterable[Stage]) -> None:
        super()._transact(stages)
        self._groups += 1
        if self._groups % CHECKPOINT_GROUPS == 0:
            self._connection.execute("PRAGMA synchronous=OFF")
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            self._connection.execute("PRAGMA synchronous=FULL")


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


class KeepsItsJournalInMemory(StoreWriter):
    """Mutant with an in-memory journal: pages are overwritten in place with no copy of their old content on disk."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.wal._guard_connection.close()
        self._connection.execute("PRAGMA journal_mode=MEMORY")


class MovesOften(StoreWriter):
    """A correct store that checkpoints after every second commit group, so that short runs cover checkpoints."""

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
    )
}
