"""Distinguishes a primary-key change from a delete, so that unsynchronized tables get ON UPDATE, not ON DELETE.

A key change is replicated as a delete and an insert. A trigger also records both keys in `_pn_moves`, so that the
delete can carry the new key. It is stored among the conflict ids in `RowBody.resolves`.
"""

from collections.abc import Collection
from contextlib import suppress

from .backend import Backend, IncompatibleRow, PendingRow, SyncedTable, literal, placeholders
from .row_versions import RowBody, encode_store_key

MOVED_TO = b"moved to "


def record_move_sql(backend: Backend, table: SyncedTable, moves: str = "_pn_moves") -> str:
    """Return the statement with which an UPDATE trigger records a changed key."""
    old, new = (
        backend.key_sql(table, [f"{row}.{table.columns[column]}" for column in table.key])
        for row in ("old", "new")
    )
    return f"INSERT INTO {moves} (tbl, key, new_key) SELECT {literal(table.name)}, {old}, {new}"


def moved_rows(backend: Backend, pending_rows: Collection[PendingRow]) -> set[tuple[str, str]]:
    """Return (table, old key text) for those of `pending_rows` whose primary key was changed."""
    sql = f"SELECT DISTINCT tbl, key FROM _pn_moves WHERE key IN ({placeholders(len(pending_rows))})"
    return set(backend.run(sql, *(row.key_text for row in pending_rows)))


def move_annotation(backend: Backend, table: SyncedTable, pending: PendingRow) -> tuple[bytes, ...]:
    """Return the `RowBody.resolves` value that links the delete of an old primary key to the row's latest key.

    The result is empty if no row has that latest key any more.
    """
    sql = "SELECT n, new_key FROM _pn_moves WHERE tbl = ? AND key = ? AND n > ? ORDER BY n LIMIT 1"
    n, text = 0, pending.key_text
    while rows := backend.run(sql, table.name, text, n):
        ((n, text),) = rows
    key = backend.parse_key(table, text)
    with suppress(IncompatibleRow):
        if backend.read(table, key) is None:
            return ()
    return (MOVED_TO + encode_store_key(table.name, key),)


def clear_moves(backend: Backend, pending: PendingRow) -> None:
    """Delete a row's primary-key changes from `_pn_moves`, unless the row has changed since it was sent."""
    row = "tbl = ? AND key = ?"
    backend.run(
        f"DELETE FROM _pn_moves WHERE {row} AND NOT EXISTS (SELECT 1 FROM _pn_log WHERE {row})",
        *(pending.table, pending.key_text) * 2,
    )


def move_target(body: RowBody) -> bytes | None:
    """Return the row's new keyspace key if this delete is part of a primary-key change, otherwise None."""
    return next(
        (resolved.removeprefix(MOVED_TO) for resolved in body.resolves if resolved.startswith(MOVED_TO)), None
    )
