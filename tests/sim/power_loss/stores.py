"""Correct variants of the store's `StoreWriter`, which make short runs reach rare states."""

import sqlite3
from contextlib import closing
from pathlib import Path

from peernode.store.writer import StoreWriter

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
        self.eraser.due_in_s = lambda: 0.0 if self.eraser.is_sweeping else None  # type: ignore[method-assign]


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


STORES: dict[str, type[StoreWriter]] = {
    it.__name__: it for it in (StoreWriter, GoesBack, Sharded, MovesOften)
}
