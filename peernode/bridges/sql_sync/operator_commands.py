"""Operator commands on a synchronized database: show row status, list conflicts, and resolve a conflict."""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from ...client import Client, NotFound, PeernodeError
from ...migrations.sql_sync import table_names
from ...text.url_passwords import without_passwords
from ..main_loop import invalid_error
from ..version_store import VersionStore, VersionWrite
from ..versions import ID_BYTES, ItemVersion, nearest_ancestors
from .backend import Backend
from .hold_reasons import explain
from .row_versions import (
    UNKNOWN_MS,
    RowBody,
    body_of,
    decode_store_key,
    encode_store_key,
    from_text,
    is_valid_body,
    resolve_siblings,
)
from .sqlite import SqliteBackend

URL = re.compile(r"([a-z][a-z0-9+]*)://", re.IGNORECASE)
PASSWORD = re.compile(r"(://[^:/@]*):.*(?=@)|([?&]password=)[^&]*")
UNENCODED_PASSWORD = re.compile(r"[^/@\[]*(@[^/?@]+@|:(?!\d+[/?,])[^/@]*/.*@)")
"""Matches after `://` if a password contains `@` or `/`. libpq would quote a part of it as the host or the port."""
COUNTED_MAX = 100_000
"""The maximum number of change-log lines examined when counting pending rows for a status report."""


def backend_for(address: str) -> tuple[type[Backend], Callable[[], Backend]]:
    """Return the backend class for a SQLite path or PostgreSQL URL, and a function that opens the database."""
    if (url := URL.match(address)) is None:
        return SqliteBackend, lambda: SqliteBackend(Path(address).resolve())
    if url[1].lower().partition("+")[0] not in ("postgres", "postgresql"):
        raise invalid_error(
            f"the URL scheme {url[0]} is not supported",
            "give the path of a SQLite file, or postgresql://...",
        )
    if UNENCODED_PASSWORD.match(address, url.end()):
        raise invalid_error(
            "the PostgreSQL URL is not valid", "put the password in ~/.pgpass, or write @ as %40 and / as %2F"
        )
    try:
        from .postgres import PostgresBackend
    except ImportError:
        hint = (
            "run `apt-get install libpq5`; if you installed peernode with pip, "
            "also run `pip install psycopg`; with `uv tool install`, add `--with psycopg`"
        )
        raise invalid_error(
            "cannot load psycopg and libpq, which PostgreSQL support requires", hint
        ) from None
    return PostgresBackend, lambda: PostgresBackend(f"postgresql://{address[url.end() :]}")


def location_of(address: str) -> str:
    """Return a database address for display: a URL without its password, or a resolved path."""
    return PASSWORD.sub(r"\1\2", address) if URL.match(address) else str(Path(address).resolve())


@contextmanager
def open_transaction(address: str, *, writes: bool = False) -> Iterator[Backend]:
    """Open a synchronized database, and run the block in a transaction. Raises PeernodeError."""
    with connected(address) as backend, backend.transaction(writes=writes):
        yield backend


@contextmanager
def connected(address: str) -> Iterator[Backend]:
    """Open a database for the block. Raises PeernodeError if it is unavailable or not set up for `sql sync`."""
    backend_class, open_backend = backend_for(address)
    try:
        with closing(open_backend()) as backend:
            if not backend.has_table("_pn_state"):
                raise NotFound(
                    f"no table of {without_passwords(location_of(address))} is synced",
                    hint="to start synchronizing tables, see: peernode sql sync --help; "
                    "for the file of a stopped sender, use that sender's PEERNODE_HOME",
                )
            yield backend
    except backend_class.transient_errors as error:
        raise PeernodeError(
            f"{without_passwords(location_of(address))}: {str(error).splitlines()[0]}", code="unavailable"
        ) from None


def counts(backend: Backend) -> dict[str, int]:
    queries = {
        "pending": f"SELECT DISTINCT tbl, key FROM (SELECT tbl, key FROM _pn_log LIMIT {COUNTED_MAX}) AS lines",
        "conflicts": "SELECT DISTINCT key FROM _pn_conflicts",
        "held": "SELECT 1 FROM _pn_rows WHERE held IS NOT NULL",
    }
    return {
        name: backend.run(f"SELECT count(*) FROM ({sql}) AS found")[0][0] for name, sql in queries.items()
    }


def problems(backend: Backend, location: str, paused: list[str], held: int) -> list[str]:
    """Return messages about paused tables and held-back rows, for the bridge's status report."""
    messages = [f"a table is not synchronized until you correct this: {reason}" for reason in paused]
    for store_key, reason in backend.run(
        "SELECT key, held FROM _pn_rows WHERE held IS NOT NULL ORDER BY key LIMIT 1"
    ):
        row = store_key.decode(errors="replace")
        messages.insert(
            0,
            f"{held} row(s) are held back from synchronization, such as {row}: {explain(reason)}; "
            f"`peernode sql status {without_passwords(location)}` lists them",
        )
    return messages


def statuses(backend: Backend, *, with_synced: bool) -> Iterator[dict[str, Any]]:
    """Yield the status of each pending, held or conflicting row; with `with_synced`, of all other rows too."""
    names = table_names(backend.state())
    unsynced = {store_key: ("conflict", "") for (store_key,) in backend.run("SELECT key FROM _pn_conflicts")}
    unsynced |= {
        store_key: ("held", explain(reason))
        for store_key, reason in backend.run("SELECT key, held FROM _pn_rows WHERE held IS NOT NULL")
    }
    for name in names:
        with suppress(PeernodeError):  # the table cannot currently be synchronized
            table = backend.describe(name, ())
            for text, at_ms in backend.run(
                "SELECT key, max(at_ms) FROM _pn_log WHERE tbl = ? GROUP BY key", name
            ):
                store_key = encode_store_key(name, backend.parse_key(table, text))
                if at_ms != UNKNOWN_MS or store_key not in unsynced:  # a retry logs a held row, too
                    unsynced[store_key] = ("pending", "")
    yield from (
        {**row_fields(store_key), "status": status, "why": reason}
        for store_key, (status, reason) in sorted(unsynced.items())
    )
    if with_synced:
        for name in names:
            for store_keys in backend.recorded_keys(name):
                synced = (
                    store_key
                    for store_key in store_keys
                    if store_key not in unsynced and backend.get_record(store_key).row is not None
                )
                yield from ({**row_fields(store_key), "status": "synced", "why": ""} for store_key in synced)


def conflicts(backend: Backend) -> list[dict[str, Any]]:
    """Return each row version that lost a conflict or awaits resolution, with the version that was kept.

    A value of None in `other` or `kept` stands for a deleted row.
    """
    rows = backend.run(
        "SELECT key, id, node, at_ms, lost, kept, is_open FROM _pn_conflicts ORDER BY key, at_ms"
    )
    return [
        {
            "id": change.hex(),
            **row_fields(store_key),
            "open": bool(is_open),
            "node": node,
            "at_ms": at_ms or None,
        }
        | {"other": from_text(lost), "kept": from_text(kept)}
        for store_key, change, node, at_ms, lost, kept, is_open in rows
    ]


def resolve(backend: Backend, node: Client, conflict_id: str, *, takes_other: bool) -> None:
    """Resolve, on all nodes, every conflict of the row to which `conflict_id` belongs.

    With `takes_other`, the competing version recorded in that conflict wins. Otherwise this database's version
    wins.
    """
    try:
        ((store_key, other),) = backend.run(
            "SELECT key, lost FROM _pn_conflicts WHERE id = ?", bytes.fromhex(conflict_id)
        )
    except ValueError:
        raise NotFound(
            f"no conflict has the id {conflict_id!r}",
            hint="list the ids with: peernode sql conflicts DATABASE",
        ) from None
    cluster_id, keyspace = backend.state()["owner"].split(" ", 1)
    status, store = node.status(), VersionStore(node, keyspace, is_valid_body)
    stored = store.read([store_key])[store_key]
    if status["cluster_id"] != cluster_id or not stored.versions:
        raise invalid_error(
            "this node does not have the conflicting row",
            "use --node to choose a node of the cluster that synchronizes this database",
        )
    listed = tuple(
        change for (change,) in backend.run("SELECT id FROM _pn_conflicts WHERE key = ?", store_key)
    )
    record = backend.get_record(store_key)
    if any(version.change not in (*listed, record.change, *record.past) for version in stored.current):
        raise PeernodeError(
            "the row has changed on another node since the conflict was recorded",
            code="conflict",
            hint="wait for `sql sync` to apply the change, then run `sql conflicts` again",
        )
    body = RowBody(
        from_text(other) if takes_other else record.row,
        body_of(resolve_siblings(stored).winner).policy,
        listed,
    )
    past = nearest_ancestors((version.change for version in stored.versions), record.past)
    version = ItemVersion(os.urandom(ID_BYTES), past, round(time.time() * 1000), status["name"], body)
    store.write([VersionWrite(store_key, version.as_edit_of(version.node, *stored.versions), stored.context)])


def row_fields(store_key: bytes) -> dict[str, Any]:
    table, key = decode_store_key(store_key) or ("", (store_key.decode(errors="replace"),))
    return {"table": table, "key": list(key)}
