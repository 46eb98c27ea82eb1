"""Compares the actual rows of a table with the cluster's, without relying on triggers or on the watch.

Three sets of keys are visited: the rows that were synchronized before, the other rows of the table, and the other
keys of the cluster. Each batch has a transaction of its own, so a comparison keeps no lock or snapshot for long.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from enum import Enum
from itertools import islice
from typing import Any, NamedTuple

from ...client import Client
from ...client.limits import KEY_BYTES_MAX
from ...limits import BRIDGE_BATCH_KEYS_MAX
from ..version_store import VersionStore
from ..versions import StoredVersions
from .backend import Backend, IncompatibleRow, SyncedTable, placeholders
from .row_versions import (
    Key,
    Row,
    RowRecord,
    body_of,
    decode_store_key,
    differences,
    encode_store_key,
    is_valid_body,
    resolve_siblings,
    store_key_prefix,
)


class DifferenceKind(Enum):
    """How a row differs. The value describes that to the user."""

    ADDED = "the row was inserted in this database and has not been sent"
    CHANGED = "the row was changed in this database and has not been sent"
    MISSING = "the row is missing in this database, and the cluster has it"
    INCOMING = "the cluster has a change that has not been applied to this database"
    LOST = "the cluster lacks the version that this database has"
    UNRESOLVED = "the row has an unresolved conflict"


LOCAL_KINDS = (DifferenceKind.ADDED, DifferenceKind.CHANGED, DifferenceKind.MISSING)
"""The differences that a trigger should have logged."""


class RowDifference(NamedTuple):
    """A row that differs between the local database and the cluster.

    `is_logged` is true if the change log lists the row. `held_reason` is set if the row is held back from
    synchronization.
    """

    store_key: bytes
    key: Key
    kind: DifferenceKind
    is_logged: bool
    held_reason: str | None


class TableComparison:
    """One pass that compares all rows of a local table with the cluster's."""

    def __init__(
        self,
        backend: Backend,
        node: Client,
        keyspace: str,
        table: SyncedTable,
        read_transaction: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._backend = backend
        self._node = node
        self._keyspace = keyspace
        self._table, self._read_transaction = table, read_transaction
        self.present_count = 0
        """How many previously synchronized rows this pass has found to still exist in the table."""

    def batches(self) -> Iterator[list[RowDifference]]:
        """Yield the differences of each batch, even if there are none, so that the caller can set the pace."""
        for store_keys in self._backend.recorded_keys(self._table.name):
            yield self._compare(store_keys, only_unknown=False)
        for store_keys in self._table_keys():
            yield self._compare(store_keys, only_unknown=True)
        prefix = store_key_prefix(self._table.name)
        stored = (
            item.key for item in self._node.scan(prefix, keyspace=self._keyspace, page=BRIDGE_BATCH_KEYS_MAX)
        )
        while store_keys := list(islice(stored, BRIDGE_BATCH_KEYS_MAX)):
            yield self._compare(store_keys, only_unknown=True)

    def _compare(self, store_keys: list[bytes], *, only_unknown: bool) -> list[RowDifference]:
        backend, table = self._backend, self._table
        with self._read_transaction():
            records = backend.get_records([store_key[:KEY_BYTES_MAX] for store_key in store_keys])
            wanted = (
                store_key
                for store_key in store_keys
                if not (only_unknown and store_key[:KEY_BYTES_MAX] in records)
            )
            keys = {store_key: parsed[1] for store_key in wanted if (parsed := decode_store_key(store_key))}
            rows = self._read(keys)
            states = {key: records.get(key, (RowRecord(), None)) for key in keys}
            changed = {key for key in keys if states[key][0].is_changed(rows.get(key))}
            logged = {store_key for store_key in changed if backend.is_logged(table, keys[store_key])}
        store = VersionStore(self._node, self._keyspace, is_valid_body)
        stored = store.read(key for key in keys if key not in changed and len(key) <= KEY_BYTES_MAX)
        differing = []
        for store_key, (record, held_reason) in states.items():
            self.present_count += record.row is not None and store_key in rows
            if store_key not in changed:
                kind = difference_from(stored.get(store_key, StoredVersions()), record, table)
            elif record.row is None:
                kind = DifferenceKind.ADDED
            else:
                kind = DifferenceKind.CHANGED if store_key in rows else DifferenceKind.MISSING
            if kind:
                differing.append(
                    RowDifference(store_key, keys[store_key], kind, store_key in logged, held_reason)
                )
        return differing

    def _read(self, keys: dict[bytes, Key]) -> dict[bytes, Row]:
        """Return the rows that exist. If the database rejects one of the keys, they are read one at a time."""
        backend, table = self._backend, self._table
        with suppress(IncompatibleRow):
            return {
                self._store_key([row[name] for name in table.key]): row
                for row in backend.read_many(table, keys.values())
            }
        rows = {}
        for store_key, key in keys.items():
            with suppress(IncompatibleRow):
                if row := backend.read(table, key):
                    rows[store_key] = row
        return rows

    def _table_keys(self) -> Iterator[list[bytes]]:
        """Yield the keys of the table in batches. Only SQLite allows a NULL in a key, and such keys come first."""
        backend, table = self._backend, self._table
        columns = [f"{table.sql}.{table.columns[column]}" for column in table.key]
        selected = ", ".join(backend.select_sql(table, column) for column in table.key)
        select = f"SELECT {selected} FROM {table.sql} WHERE"
        order = f"ORDER BY {', '.join(columns)} LIMIT {BRIDGE_BATCH_KEYS_MAX}"
        has_null = " OR ".join(f"{column} IS NULL" for column in columns)
        with self._read_transaction():
            keys = backend.run(f"{select} {has_null} {order}") if backend.allows_null_keys else []
        yield [*map(self._store_key, keys)]
        last: list[object] = []
        after = ""
        while True:
            with self._read_transaction():
                keys = backend.run(f"{select} NOT ({has_null}) {after} {order}", *last)
            if not keys:
                return
            yield [*map(self._store_key, keys)]
            after = f"AND ({', '.join(columns)}) > ({placeholders(len(columns))})"
            last = [backend.to_parameter(table, *cell) for cell in zip(table.key, keys[-1], strict=True)]

    def _store_key(self, key: Any) -> bytes:
        return encode_store_key(self._table.name, tuple(key))


def difference_from(stored: StoredVersions, record: RowRecord, table: SyncedTable) -> DifferenceKind | None:
    """Return how the cluster differs from a row that has not changed here, in the columns that the table has."""
    if not stored.versions:
        return None if record.row is None else DifferenceKind.LOST
    winner, _, is_open = resolve_siblings(stored)
    if is_open:
        return DifferenceKind.UNRESOLVED
    row = body_of(winner).row
    if row is None or record.row is None:
        is_equal = row is record.row
    else:
        is_equal = not differences(row, record.row).keys() & table.columns.keys()
    if is_equal:
        return None
    return DifferenceKind.LOST if stored.has_lost(record.change, record.past) else DifferenceKind.INCOMING
