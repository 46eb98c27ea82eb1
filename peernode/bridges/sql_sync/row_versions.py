"""The data model of `sql sync`: whether a row changed locally, what is sent, and which concurrent version wins.

A row is compared with its last synchronized version. The change log only indicates which rows to check and when
they changed. A redundant log line therefore sends nothing, and a row that changed without a log line is not
overwritten. This module does no I/O.
"""

import json
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple
from zlib import crc32

from ...limits import ROW_CONTENTS_KEPT
from ..versions import ItemVersion, StoredVersions, WonConflict, nearest_ancestors

Value = None | int | float | str | bytes
Row = dict[str, Value]
Key = tuple[Value, ...]

POLICIES = LAST, FIRST, MANUAL = "last", "first", "manual"
UNKNOWN_MS = 0
"""The timestamp of a change that no trigger logged. Such a change loses conflicts against all timestamped changes."""


class RowBody(NamedTuple):
    """The payload of a row version. `row` is None for a delete.

    `resolves` lists the change ids of the recorded conflicts that this version resolves.
    """

    row: Row | None
    policy: str
    resolves: tuple[bytes, ...] = ()


class SendAttempt(NamedTuple):
    """A change that was logged at `logged_ms`, and was about to be sent at `at_ms`. `checksum` is that of the row.

    `at_ms` is 0 if the daemon has refused the change, which then waits for another attempt.
    """

    change: bytes
    checksum: int
    logged_ms: int
    at_ms: int


class RowRecord(NamedTuple):
    """The last synchronized version of a row, including columns that the local table lacks.

    `local_values` has the values that read back differently than they were written, and the columns that exist only
    locally. `earlier_checksums` identifies the row's previous contents, newest first. `outgoing` is recorded before
    a row is sent, and stays if that is interrupted. `conflict` is set if the version has siblings in the keyspace.
    """

    context: str = ""
    change: bytes = b""
    past: tuple[bytes, ...] = ()
    at_ms: int = UNKNOWN_MS
    node: str = ""
    row: Row | None = None
    local_values: Mapping[str, Value] = {}
    earlier_checksums: tuple[int, ...] = ()
    outgoing: SendAttempt | None = None
    conflict: WonConflict | None = None

    @property
    def version(self) -> ItemVersion | None:
        """The version without its body, or None if the row has never been synced."""
        return ItemVersion(self.change, self.past, self.at_ms, self.node, None) if self.change else None

    def changes_in(self, current: Row) -> Row:
        return differences(current, {**(self.row or {}), **self.local_values})

    def is_changed(self, current: Row | None) -> bool:
        if current is None or self.row is None:
            return (current is None) != (self.row is None)
        return bool(self.changes_in(current))

    def is_reverted(self, current: Row | None) -> bool:
        """Whether the row has changed back to an earlier content, disregarding columns that were appended since."""
        columns = dict(current or {})
        while self.earlier_checksums and columns and self.is_changed(columns):
            if checksum(columns) in self.earlier_checksums:
                return True
            columns.popitem()
        return False

    def unconfirmed_send_ms(self, current: Row | None, logged_ms: int, stored: StoredVersions) -> int:
        """Return when this row was being sent, if that send was interrupted and has left no trace, or else 0.

        The send may have succeeded, and may have been followed by a delete that the keyspace has forgotten.
        `logged_ms` is the time of the row's latest line in the change log.
        """
        if not (self.outgoing and current) or logged_ms not in (self.outgoing.logged_ms, UNKNOWN_MS):
            return 0
        has_no_trace = (
            checksum(current) == self.outgoing.checksum
            and self.outgoing.change not in stored.changes
            and (stored.is_forgotten or stored.changes.isdisjoint((self.change, *self.past)))
        )
        return self.outgoing.at_ms if has_no_trace else 0

    def refused_attempt(self, current: Row | None) -> SendAttempt | None:
        """Return the attempt to send the `current` row, or its delete, if the daemon has refused that."""
        attempt = self.outgoing
        return (
            attempt if attempt and not attempt.at_ms and attempt.checksum == checksum(current or {}) else None
        )

    def is_behind(self, stored: StoredVersions) -> bool:
        """Return whether the keyspace's winning version of the row has yet to be applied to this database."""
        if not stored.versions or stored.has_lost(self.change, self.past):
            return False
        return resolve_siblings(stored).winner.change != self.change

    def replacing(self, before: RowRecord, columns: Collection[str]) -> RowRecord:
        """Return this record with the content history of `before`, the record that it replaces.

        If the version has changed, a checksum of the replaced content, limited to `columns`, is added to that
        history.
        """
        earlier = before.earlier_checksums
        if before.row is not None and before.change != self.change:
            content = before._local_content(columns)
            earlier = tuple(dict.fromkeys((checksum(content), *earlier)))[:ROW_CONTENTS_KEPT]
        return self._replace(earlier_checksums=earlier)

    def outdated_values(self, columns: Collection[str], dropped: Collection[str]) -> list[Value]:
        """Return the values of the `dropped` columns if they may be stale, otherwise an empty list.

        They may be stale if the row's latest change touched none of the table's former `columns`. That change was
        then made to a column that this database lacked, possibly a dropped one under its new name.
        """
        content = self._local_content(columns)
        is_outdated = self.earlier_checksums[:1] == (checksum(content),)
        return [content[column] for column in dropped if column in content] if is_outdated else []

    def _local_content(self, columns: Collection[str]) -> Row:
        """Return the recorded values of `columns`, as this database stores them."""
        content = {**(self.row or {}), **self.local_values}
        return {name: value for name, value in content.items() if name in columns}

    def row_to_send(self, current: Row | None) -> Row | None:
        """Return the row to publish, given its `current` local content.

        Unchanged columns keep the values that were received, so editing one column does not turn 12.50 into 12.5 in
        another.
        """
        return current and {**self.local_values, **(self.row or {}), **self.changes_in(current)}

    @property
    def full_row(self) -> Row | None:
        """The synchronized row plus its non-NULL local-only columns, which another database may require."""
        return self.row and {
            **{name: value for name, value in self.local_values.items() if value is not None},
            **self.row,
        }

    def needs_resend(self, stored: StoredVersions) -> bool:
        """Return whether an unchanged row must be resent, because the keyspace lost it or lacks some columns."""
        if not self.change or stored.has_lost(self.change, self.past):
            return bool(self.change)
        is_current = any(version.change == self.change for version in stored.current)
        return is_current and len(self.full_row or ()) > len(self.row or ())


class RowResolution(NamedTuple):
    """The winner and losers among a row's concurrent versions. `is_open` is true if an operator must choose."""

    winner: ItemVersion
    losers: list[ItemVersion]
    is_open: bool


def record_for(version: ItemVersion, context: str, current: Row | None) -> RowRecord:
    """Build the record for a row that is synchronized to `version` and reads back locally as `current`."""
    row = body_of(version).row
    local_values = differences(current or {}, row or {})
    return RowRecord(context, version.change, version.past, version.at_ms, version.node, row, local_values)


def resolve_siblings(stored: StoredVersions) -> RowResolution:
    """Choose the winner among a row's concurrent versions, using the conflict policy of the newest one.

    All nodes reach the same result. Columns that the winner lacks are filled in from the losers.
    """
    candidates = sorted(
        stored.current,
        key=lambda version: (version.at_ms, version.change, len(body_of(version).row or ()), version.packed),
    )
    policy = body_of(candidates[-1]).policy
    if policy == FIRST:
        candidates.sort(key=lambda version: (version.at_ms != UNKNOWN_MS, -version.at_ms))
    *others, winner = candidates
    row = body_of(winner).row
    for other in reversed(others):
        row = row and (body_of(other).row or {}) | row
    past = nearest_ancestors(
        (version.change for version in stored.versions if version.change != winner.change), winner.past
    )
    losers = [other for other in others if not rows_agree(body_of(other).row, row)]
    merged = winner._replace(past=past, body=body_of(winner)._replace(row=row)).with_merged_history(
        stored.versions
    )
    return RowResolution(merged, losers, policy == MANUAL and bool(losers))


def body_of(version: ItemVersion) -> RowBody:
    return RowBody(*version.body)


def is_valid_body(body: Any) -> bool:
    match body:
        case (None | dict() as row, str(policy), tuple(resolves)) if row != {} and policy in POLICIES:
            are_values = all(
                isinstance(name, str) and isinstance(value, Value) for name, value in (row or {}).items()
            )
            return are_values and all(isinstance(resolved, bytes) for resolved in resolves)
    return False


def rows_agree(one: Row | None, other: Row | None) -> bool:
    """Whether two rows agree in the columns that both have."""
    if one is None or other is None:
        return one is other
    return all(are_equal(one[name], other[name]) for name in one.keys() & other.keys())


def are_equal(one: Value, other: Value) -> bool:
    return one == other or (one != one and other != other)  # PostgreSQL stores NaN


def differences(row: Mapping[str, Value], base: Mapping[str, Value]) -> Row:
    return {
        name: value for name, value in row.items() if name not in base or not are_equal(value, base[name])
    }


def checksum(row: Row) -> int:
    """Return a checksum that is the same for equal rows, in which 1.0 equals 1."""
    values = [
        (name, int(value) if isinstance(value, float) and value.is_integer() else value)
        for name, value in row.items()
    ]
    return crc32(ascii(sorted(values)).encode())


def encode_store_key(table: str, key: Key) -> bytes:
    """Return the keyspace key of a row: a JSON array of table name and primary key, like `["item","a1"]`."""
    return as_text([table, *key]).encode(errors="backslashreplace")


def store_key_prefix(table: str) -> bytes:
    return encode_store_key(table, ())[:-1] + b","


def decode_store_key(store_key: bytes) -> tuple[str, Key] | None:
    """Split a keyspace key into table name and primary key. Return None if it is malformed."""
    try:
        table, *key = from_text(store_key)
    except ValueError, TypeError, RecursionError:
        return None
    is_valid = isinstance(table, str) and all(isinstance(value, Value) for value in key)
    return (table, tuple(key)) if is_valid and encode_store_key(table, tuple(key)) == store_key else None


def as_text(values: object) -> str:
    """Encode values as compact JSON, with each blob as `{"$hex": "00ff"}`."""
    return json.dumps(
        values, ensure_ascii=False, separators=(",", ":"), default=lambda blob: {"$hex": blob.hex()}
    )


def from_text(text: str | bytes) -> Any:
    return json.loads(
        text, object_hook=lambda fields: bytes.fromhex(fields["$hex"]) if list(fields) == ["$hex"] else fields
    )
