"""Reads and deletes the internal rows that hold the concurrent versions of an `fww` or `manual` key."""

from __future__ import annotations

from ...core.rows import Entry
from ...core.turn import Turn
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...replica.replica import Replica
from ...replica.store import Store


def newest_rows(
    replica: Replica, store: Store, prefix: bytes, corrupt: list[bytes] | None = None
) -> list[Entry]:
    """Return the version rows of a key as they will be once all staged changes are durable. See `Store.scan`."""
    dropped, stored = replica.staging.dropped, store.scan(SIBLINGS_KEYSPACE, prefix, None, corrupt)
    rows = {row.key: row for row in stored if (SIBLINGS_KEYSPACE, row.key) not in dropped}
    return list((rows | replica.staging.rows_with_prefix(SIBLINGS_KEYSPACE, prefix)).values())


def delete_row(replica: Replica, turn: Turn, row: Entry) -> None:
    """Stage a tombstone for a version row. It ranks as a refresh, so a later write to the row wins against it."""
    replica.put(turn, (SIBLINGS_KEYSPACE, row.key), None, 0, row.value_hlc)
