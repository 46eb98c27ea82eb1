"""Decides whether `RowMerger` sends a row from the change log, holds it back, or only records it.

A change is *unlogged* if no trigger saw it, and it was found by comparing the table with the records. It may come
from an old backup, so it is held back wherever sending it could undo a later write or delete. This module does no
I/O.
"""

from enum import Enum, auto
from typing import NamedTuple

from ...client.limits import KEY_BYTES_MAX
from ...limits import BRIDGED_BYTES_MAX
from ..version_store import VersionWrite
from ..versions import ItemVersion, StoredVersions
from .backend import PendingRow
from .row_versions import (
    UNKNOWN_MS,
    Key,
    Row,
    RowBody,
    RowRecord,
    body_of,
    checksum,
    record_for,
    resolve_siblings,
    rows_agree,
)

LOSES_TIES, WINS_TIES = b"\0\0\0", b"\xff\xff\xff"
"""Prefixes of the ids of unlogged changes. These have no time, so a conflict between two of them is decided by id."""


class OutgoingRow(NamedTuple):
    """The plan for one row from the change log.

    `put` is the write to the keyspace, if one is needed, and `record` is the state to save afterwards.
    `held_reason` is set if the row cannot be sent. `attempt` is the state to save before the write.
    """

    pending: PendingRow
    store_key: bytes
    put: VersionWrite | None = None
    record: RowRecord | None = None
    held_reason: str | None = None
    attempt: RowRecord | None = None


class LoggedRow(NamedTuple):
    """A row from the change log: its last synchronized version, its `current` content, and the keyspace's versions.

    `current` is None if the table has no such row. The methods return the plans that write nothing to the keyspace.
    """

    pending: PendingRow
    store_key: bytes
    record: RowRecord
    current: Row | None
    stored: StoredVersions

    def skipped(self) -> OutgoingRow:
        """Return the plan for a row that has nothing to send."""
        return OutgoingRow(self.pending, self.store_key)

    def held(self, reason: str) -> OutgoingRow:
        """Return the plan to hold the row back."""
        return OutgoingRow(self.pending, self.store_key, held_reason=reason)

    def recorded_as(self, version: ItemVersion, context: str) -> OutgoingRow:
        """Return the plan to record that the row has a `version` that is already in the keyspace."""
        return OutgoingRow(self.pending, self.store_key, record=record_for(version, context, self.current))

    def recorded_as_sent(self, version: ItemVersion) -> OutgoingRow:
        """Return the plan to record a `version` that was sent before a crash.

        An unlogged change may have followed. The record must then differ from the row, so that it is noticed.
        """
        body, attempt = body_of(version), self.record.outgoing
        sent = next(
            (body_of(stored) for stored in self.stored.versions if stored.change == version.change), None
        )
        if sent is not None:
            content, has_changed = sent.row, not rows_agree(sent.row, body.row)
        else:  # another database has replaced it, so the earlier content stands in
            content = self.record.row
            # An attempt is recorded for every change but a delete.
            sent_checksum = attempt.checksum if attempt and attempt.change == version.change else checksum({})
            has_changed = sent_checksum != checksum(self.current or {})
        if not has_changed:
            return self.recorded_as(version, self.record.context)
        record = record_for(version._replace(body=body._replace(row=content)), self.record.context, content)
        return OutgoingRow(self.pending, self.store_key, record=record)


class ChangeCase(Enum):
    """The cases of a row that has changed locally. The first one that applies counts."""

    ALREADY_SENT = auto()
    """The keyspace has this very change, because the bridge crashed after sending it."""
    ALREADY_STORED = auto()
    """The cluster's row has the same values, and is in no conflict."""
    REVERTED = auto()
    """An unlogged change has brought back earlier content, and the keyspace has no newer version."""
    DOUBTED = auto()
    """An unlogged row exists, and this node's versions of it may not be what the cluster has."""
    MAYBE_DELETED = auto()
    """An unlogged row exists, and the cluster may have deleted it and forgotten the delete."""
    NEW = auto()
    """The change is sent."""


def classify_change(row: LoggedRow, *, is_sent: bool, has_horizon: bool) -> ChangeCase:
    """Return the case of a changed row. `has_horizon` is true if the keyspace has forgotten deletes of its table."""
    record, stored = row.record, row.stored
    if is_sent:
        return ChangeCase.ALREADY_SENT
    if stored.versions:
        winner, losers, _ = resolve_siblings(stored)
        if not losers and contains_row(body_of(winner).row, row.current):
            return ChangeCase.ALREADY_STORED
    if row.pending.at_ms != UNKNOWN_MS or row.current is None:
        return ChangeCase.NEW  # the remaining cases are about unlogged rows that exist
    if record.is_reverted(row.current) and not record.is_behind(stored):
        return ChangeCase.REVERTED
    if stored.doubt:
        return ChangeCase.DOUBTED
    is_unknown = not (record.change or stored.versions)
    if stored.is_forgotten or (is_unknown and has_horizon):
        return ChangeCase.MAYBE_DELETED
    return ChangeCase.NEW


def version_to_resend(row: LoggedRow, own_policy: str) -> tuple[ItemVersion, str]:
    """Return the version and the context with which an unchanged row is sent again (see `RowRecord.needs_resend`)."""
    record, stored = row.record, row.stored
    policy = body_of(resolve_siblings(stored).winner).policy if stored.versions else own_policy
    version = ItemVersion(
        record.change, record.past, record.at_ms, record.node, RowBody(record.full_row, policy)
    )
    return (
        stored.resend(version) if stored.has_lost(record.change, record.past) else (version, record.context)
    )


def unusable_key_reason(key: Key, store_key: bytes) -> str | None:
    """Return why a primary key cannot be a key of the keyspace, or None if it can."""
    if None in key:
        return "the row's key has a NULL"
    if len(store_key) > KEY_BYTES_MAX:
        return f"the row's key is longer than {KEY_BYTES_MAX} bytes"
    return None


def unsendable_reason(version: ItemVersion) -> str | None:
    """Return why a version cannot be a value of the keyspace, or None if it can."""
    try:
        size = len(version.packed)
    except UnicodeError:
        return "the row contains text that is not valid UTF-8"
    if size > BRIDGED_BYTES_MAX:
        return f"the row is too large ({size} bytes); the limit is {BRIDGED_BYTES_MAX} bytes"
    return None


def change_id_of(pending: PendingRow, record: RowRecord, stored: StoredVersions) -> bytes:
    """Return the id of a change.

    An unlogged change may come from an old backup, so it loses against whatever the store has in the meantime. If the
    store has nothing newer, it wins against the first copy of another database, which may be such a backup.
    """
    if pending.at_ms != UNKNOWN_MS:
        return pending.id
    prefix = LOSES_TIES if record.is_behind(stored) else WINS_TIES if record.change else b""
    return prefix + pending.id[len(prefix) :]


def contains_row(row: Row | None, current: Row | None) -> bool:
    """Return whether the cluster's `row` has every value of the local row `current`.

    This is common when two databases started as copies of each other.
    """
    return rows_agree(row, current) and (current or {}).keys() <= (row or {}).keys()
