"""Renders a leaf's refused writes as the values that users read in `REFUSED_KEYSPACE`.

A write of a value appears as that value. Any other write appears as a description, such as `(deleted)`.
"""

from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from ....collections import packed
from ....collections.layout import MalformedRow, decode_member, is_header, row_kind
from ....core.rows import Entry
from ....core.turn import Turn
from ....keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ....kv.conflicts.siblings import KeyVersions
from ....kv.counters.layout import with_sum
from ....replica.store import CorruptRow
from ....store_wiring import StoreComponents
from ..messages import encode

DELETED = b"(deleted)"
IN_PARTS = b"(a large collection; each unsent element has a key of its own)"


class View(NamedTuple):
    """The value that shows a refused write in `REFUSED_KEYSPACE`.

    With a `suffix` for its key, it shows only a part of the write: the internal row `row`.
    """

    value: bytes
    expires_ms: int = 0
    suffix: bytes = b""
    row: bytes = b""


def views_of(root: StoreComponents, turn: Turn, rows: list[Entry], unsent: list[Entry]) -> list[View]:
    """Return the values that represent a refused write in `REFUSED_KEYSPACE`, given all `rows` of its key.

    The first row must be the key's own entry. The first value stands for the key itself, and any others for parts of
    it.
    """
    entry, time_ms = rows[0], root.time.time_ms(turn.now)
    if entry.is_versioned:
        return _views_of_siblings(rows, unsent) or [View(DELETED)]
    if is_header(entry):
        with suppress(CorruptRow):
            rendered = root.renderer.render_staged(entry, time_ms)
            if rendered is None:
                return [View(DELETED)]
            if rendered.value is not None and not is_header(rendered):
                return [View(rendered.value, rendered.expires_ms if rendered.has_expiry else 0)]
        return [View(IN_PARTS), *_views_of_members(unsent)]
    value = _value_of(rows, time_ms)
    return [View(DELETED) if value is None else View(value, entry.expires_ms if entry.has_expiry else 0)]


def view_of_increments(amount: int, total: View) -> View:
    return View(b"(incremented by %d)" % amount, total.expires_ms)


def fingerprint(root: StoreComponents, rows: list[Entry], time_ms: int) -> bytes:
    """Return a digest of the value that clients read from a key with these rows.

    It stays the same if the key is backed up and restored.
    """
    values: list[bytes] = []
    if rows and is_header(rows[0]):  # a restore writes a small collection as one packed value
        with suppress(CorruptRow):
            rendered = root.renderer.render_staged(rows[0], time_ms)
            rows = [rendered, *rows[1:]] if rendered else []
    if rows and rows[0].is_versioned:
        values = [
            version.entry.value or b"" for version in KeyVersions(_rows_in(SIBLINGS_KEYSPACE, rows)).distinct
        ]
    elif rows and is_header(rows[0]):
        live = [entry for entry in _rows_in(MEMBERS_KEYSPACE, rows) if entry.is_live_at(time_ms)]
        values = [encode((view.suffix, view.value)) for view in _views_of_members(live)]
    elif rows and (value := _value_of(rows, time_ms)) is not None:
        values = [encode((_without_write_times(value), rows[0].has_expiry))]
    return blake2b(encode(sorted(values)), digest_size=16).digest()


def _without_write_times(value: bytes) -> object:
    """Return `value` for comparison, without the elements' write times if it is a collection stored as one value."""
    if packed.packed_kind(value) is not None:
        with suppress(packed.MalformedValue):
            fields = sorted(packed.decode(value).items())
            elements = [
                (name, field.value, bool(field.expires_ms))
                for name, field in fields
                if field.value is not None
            ]
            return value[: packed.MAGIC_BYTES], elements
    return value


def _value_of(rows: list[Entry], time_ms: int) -> bytes | None:
    entry = rows[0]
    if not entry.is_live_at(time_ms):
        return None
    return with_sum(entry, _rows_in(COUNTERS_KEYSPACE, rows)).value if entry.is_counter else entry.value


def _views_of_siblings(rows: list[Entry], unsent: list[Entry]) -> list[View]:
    """Return the values that represent a refused key's unsent concurrent versions, the latest first.

    Each version needs a value in `REFUSED_KEYSPACE`, so that any blob that it refers to is kept.
    """
    keys = {row.key[-len(version.name) :]: row.key for row in unsent for version in KeyVersions([row]).all}
    live = [
        version
        for version in reversed(KeyVersions(_rows_in(SIBLINGS_KEYSPACE, rows)).live)
        if version.name in keys
    ]
    return [
        View(version.entry.value or b"", 0, b"/%d" % number, keys[version.name])
        if number
        else View(version.entry.value or b"")
        for number, version in enumerate(live)
    ]


def _views_of_members(rows: list[Entry]) -> Iterator[View]:
    for row in _rows_in(MEMBERS_KEYSPACE, rows):
        if row_kind(row.key) is not None:
            with suppress(MalformedRow):  # a tombstone has no name
                member = decode_member(row)
                yield View(member.value, member.expires_ms, b"/" + member.name, row.key)


def _rows_in(keyspace: int, rows: list[Entry]) -> list[Entry]:
    return [row for row in rows if row.keyspace == keyspace]
