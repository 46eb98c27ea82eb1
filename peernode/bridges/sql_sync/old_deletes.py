"""Bounds what `sql sync` remembers about deleted rows (see bridges/forgotten_deletes.py)."""

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager

from ...client import Client
from ...limits import BRIDGE_BATCH_KEYS_MAX
from ..forgotten_deletes import ForgottenDeletes, KnownVersion
from ..replica_freshness import require_caught_up
from ..version_store import VersionStore
from ..versions import StoredVersions
from .backend import Backend
from .row_versions import RowBody, RowRecord, decode_store_key, is_valid_body

MAYBE_DELETED = (
    "no trigger saw it being written, and it may be an old copy of a row whose delete the cluster has forgotten: "
    "an UPDATE of this row sends it, and a DELETE discards it"
)
MAYBE_SENT = (
    "the bridge was interrupted while sending it, and the cluster may have deleted it and forgotten that since: "
    "an UPDATE of this row sends it, and a DELETE discards it"
)


class OldRowDeletes:
    """The forgotten deletes of a database's tables. Each table has its own horizon."""

    def __init__(self, backend: Backend, node: Client, keyspace: str, policy: str) -> None:
        self._backend = backend
        self._node = node
        self._keyspace = keyspace
        self._policy = policy
        self._by_table: dict[str, ForgottenDeletes] = {}

    def of(self, table: str) -> ForgottenDeletes:
        if table not in self._by_table:
            store, body = VersionStore(self._node, self._keyspace, is_valid_body), RowBody(None, self._policy)
            self._by_table[table] = ForgottenDeletes(self._node, self._keyspace, store, body, table)
        return self._by_table[table]

    def complete(
        self, stored: dict[bytes, StoredVersions], unlogged: Collection[bytes] = ()
    ) -> dict[bytes, StoredVersions]:
        """Apply `ForgottenDeletes.complete` to rows of any tables. Call it in a transaction.

        `unlogged` has the keys of rows that no trigger saw being written.
        """
        known = {
            store_key: KnownVersion(
                record.version, record.context, record.row is None, conflict=record.conflict
            )
            for store_key, (record, _) in self._backend.get_records(list(stored)).items()
            if record.version
        }
        by_table: dict[str, dict[bytes, StoredVersions]] = {}
        for store_key, versions in stored.items():
            if decoded := decode_store_key(store_key):
                by_table.setdefault(decoded[0], {})[store_key] = versions
        for table, rows in by_table.items():
            recorded = {store_key: known[store_key] for store_key in rows if store_key in known}
            unknown = [store_key for store_key in rows if store_key in unlogged and store_key not in known]
            stored = stored | self.of(table).complete(rows, recorded, unknown)
        return stored

    def refresh(self, tables: Collection[str]) -> None:
        """Read the horizons before judging rows that may be old copies. May raise a retryable PeernodeError."""
        if tables:
            require_caught_up(self._node, allows_lag=True)
        for table in tables:
            self.of(table).refresh()

    def sweep(
        self, table: str, transaction: Callable[[bool], AbstractContextManager[None]]
    ) -> Iterator[None]:
        """Remove a table's old deletes from the keyspace and from the database, yielding after each batch."""
        times: list[tuple[int, bytes]] = []
        for store_keys in self._backend.recorded_keys(table):
            times += ((version.stored_ms, key) for key, version in self._deletes(store_keys).items())
            yield
        selected = self.of(table).select(times)
        while batch := selected[-BRIDGE_BATCH_KEYS_MAX:]:
            del selected[-BRIDGE_BATCH_KEYS_MAX:]
            if gone := self.of(table).forget(self._deletes(batch)):
                with transaction(True):
                    for store_key in self._deletes(gone):
                        self._backend.set_record(store_key, RowRecord())
            yield

    def _deletes(self, store_keys: list[bytes]) -> dict[bytes, KnownVersion]:
        return {
            store_key: KnownVersion(record.version, record.context, is_delete=True)
            for store_key, (record, held_reason) in self._backend.get_records(store_keys).items()
            if record.version and record.row is None and not held_reason
        }
