"""Recognizes the log lines in a restored or copied database that the original has already sent.

A backup can contain a change that was pending when it was taken. Sent again, that change would compete with its own
successors, and win under the policy `first`. Each bridge therefore records the time of the latest change that it has
sent, both in its database and in the cluster. A database that is behind the cluster's record is an older copy.
"""

import re
from collections.abc import Collection
from contextlib import suppress

from ...bridge_reports import REPORTS_KEYSPACE
from ..main_loop import Bridge
from .backend import Backend, IncompatibleRow, SyncedTable
from .row_versions import UNKNOWN_MS, checksum, encode_store_key

TIME_MS = re.compile(rb"\d{1,15}")
"""A record of progress. Any client can write another value, which the database could not store as a time."""


def publish_progress(bridge: Bridge, sent_ms: int) -> None:
    """Record that the changes up to this time have been sent. The database must have committed that time already."""
    bridge.node.put(f"sent/{bridge.id}", str(sent_ms), keyspace=REPORTS_KEYSPACE)


def expire_sent_lines(bridge: Bridge, backend: Backend, tables: Collection[SyncedTable]) -> None:
    """Remove the time from log lines that were sent before a restore, so that they lose every conflict."""
    state = backend.state()
    sent_ms = int(state.get("sent_ms", 0))
    for bridge_id in {state.get("bridge", bridge.id), bridge.id}:
        record = bridge.node.get(f"sent/{bridge_id}", keyspace=REPORTS_KEYSPACE)
        if record is not None and TIME_MS.fullmatch(record.value) and int(record.value) > sent_ms:
            sent_ms = int(record.value)
            if bridge_id == state.get("bridge") == bridge.id:
                for table in tables:
                    mark_as_earlier(backend, table, sent_ms)
            backend.run("UPDATE _pn_log SET at_ms = ? WHERE at_ms <= ?", UNKNOWN_MS, sent_ms)
    backend.set_state("bridge", bridge.id)
    backend.set_state("sent_ms", str(sent_ms))


def mark_as_earlier(backend: Backend, table: SyncedTable, sent_ms: int) -> None:
    """Record the current content of rows with log lines up to `sent_ms` as earlier content.

    Such a row then looks reverted, and is held back if the cluster has nothing newer, which means that its change
    was undone. This is not used for a copy of the database at another location, whose application may have written
    while the original was sending.
    """
    sql = "SELECT DISTINCT key FROM _pn_log WHERE tbl = ? AND at_ms > ? AND at_ms <= ?"
    for (text,) in backend.run(sql, table.name, UNKNOWN_MS, sent_ms):
        key = backend.parse_key(table, text)
        with suppress(IncompatibleRow):
            if row := backend.read(table, key):
                row_record = backend.get_record(store_key := encode_store_key(table.name, key))
                earlier = checksum(row), *row_record.earlier_checksums
                backend.set_record(store_key, row_record._replace(earlier_checksums=earlier))
