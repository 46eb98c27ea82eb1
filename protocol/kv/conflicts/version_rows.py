"""Reads and deletes the internal rows that hold the concurrent versions of an `fww` or `manual` key."""

from ...core.rows import Entry
from ...core.turn import Turn
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...replica.replica import Replica
from ...replica.store import Store


def newest_rows(
    replica: Replica, store: Store, prefix: bytes, corrupt: list[bytes] | None = None
) -> list[Entry]:
    """Return the rows of a key's concurrent versions, including the changes of pending commits.

    `corrupt` is as for `Store.scan`.
    """
    dropped, stored = replica.staging.dropped, store.scan(SIBLINGS_KEYSPACE, prefix, None, corrupt)
    rows = {row.key: row for row in stored if (SIBLINGS_KEYSPACE, row.key) not in dropped}
    return list((rows | replica.staging.rows_with_prefix(SIBLINGS_KEYSPACE, prefix)).values())


def delete_row(replica: Replica, turn: Turn, row: Entry) -> None:
    """Delete the row that holds one of a key's concurrent versions, in the next commit.

    The tombstone ranks at the timestamp of the deleted value, as a change of TTL does, so a later write to the row
    wins against it.
    """
    replica.put(turn, (SIBLINGS_KEYSPACE, row.key), None, 0, row.value_hlc)
