"""Checks that an uploaded row is one that a write of its user key could have produced.

An internal row of a collection, counter or concurrent version names its key twice, by a hash in its own key and in
its value, and both must be the granted key.
"""

from msgspec.structs import replace

from ...clock import timestamp_ms
from ...collections import layout as collections
from ...collections.index import score_of
from ...collections.layout import CollectionKind
from ...core.rows import Entry
from ...expiry_encoding import COUNTER_REFRESHES_MIN, TIME_MS_MAX
from ...keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ...kv.conflicts import siblings
from ...kv.conflicts.row_names import ROW_NAME_BYTES
from ...kv.counters import layout as counters
from ...limits import TTL_MS_MAX, VALUE_BYTES_MAX, VERSION_BYTES_MAX
from .messages import Row
from .rows import owner_of

INCREMENT_KEY_BYTES = 32
AMOUNT_MAX = 1 << 64


def is_well_formed(row: Row, sibling_tag: int | None) -> bool:
    """Return whether an uploaded row is valid for its user key, and for the keyspace's `Policy.sibling_tag`."""
    entry = row.entry
    if not row.hlc or entry.is_ephemeral:
        return False
    if not row.hidden_keyspace:
        return _is_lww_entry(entry) if sibling_tag is None else _is_placeholder(entry, sibling_tag)
    if entry.is_counter or (entry.value is not None and owner_of(entry) != row.owner):
        return False
    if sibling_tag is not None:
        return entry.keyspace == SIBLINGS_KEYSPACE and _is_version_row(row, entry, sibling_tag)
    if entry.keyspace == MEMBERS_KEYSPACE:
        return _is_collection_row(row, entry)
    return entry.keyspace == COUNTERS_KEYSPACE and _is_counter_row(entry)


def with_limited_ttl(row: Row) -> Row:
    """Return a well-formed row whose key expires at most `TTL_MS_MAX` after the row was written.

    A longer TTL is shortened and not refused, because Redis clients of a leaf may set one. The fields of a hash have
    no such limit.
    """
    entry, limit_ms = row.entry, timestamp_ms(row.hlc) + TTL_MS_MAX
    if entry.keyspace == MEMBERS_KEYSPACE:
        if collections.row_kind(entry.key) is not None or collections.deadline_of(entry) <= limit_ms:
            return row
        written, commanded = collections.written_of(entry), collections.command_timestamp_of(entry)
        return replace(row, value=collections.encode_ttl(written, row.key, limit_ms, commanded))
    if row.hidden_keyspace or counters.expiry_of(entry) <= limit_ms:
        return row
    if entry.is_deleted_counter:
        return replace(row, value=b"%b %d" % ((row.value or b"").rpartition(b" ")[0], limit_ms))
    return replace(row, expires_ms=limit_ms)


def latest_timestamp(entry: Entry) -> int:
    """Return the latest of the timestamps in a well-formed entry and in its value."""
    timestamps = [entry.hlc, entry.refreshed_hlc]
    if entry.keyspace == MEMBERS_KEYSPACE:
        timestamps += collections.written_of(entry), collections.command_timestamp_of(entry)
        if collections.row_kind(entry.key) is not None:
            timestamps.append(
                int.from_bytes((collections.order_in(entry) or b"")[: collections.TIMESTAMP_BYTES])
            )
    elif entry.keyspace == SIBLINGS_KEYSPACE and (version := siblings.decode(entry)) is not None:
        timestamps.append(version.timestamp)
    return max(timestamps)


def _is_lww_entry(entry: Entry) -> bool:
    value = entry.value or b""
    if entry.is_versioned or len(value) > VALUE_BYTES_MAX:
        return False
    if entry.is_counter:
        return bool(entry.expires_ms) and all(map(_is_amount, value.split(b" ", 2)))
    return collections.is_header(entry) or not value.startswith(collections.HEADER_MAGIC)


def _is_placeholder(entry: Entry, sibling_tag: int) -> bool:
    forms = ((b"", sibling_tag), (None, sibling_tag), (None, 0))
    return (entry.value, entry.expires_ms) in forms and entry.refreshes < COUNTER_REFRESHES_MIN


def _is_version_row(row: Row, entry: Entry, sibling_tag: int) -> bool:
    prefix = siblings.version_prefix(row.owner)
    if entry.expires_ms or entry.key[:-ROW_NAME_BYTES] != prefix:
        return False
    version, placeholder = siblings.decode(entry), siblings.user_entry_of_version(entry)
    if version is None or placeholder is None:
        return entry.value is None
    value = version.entry.value or b""
    is_sized = len(value) <= VERSION_BYTES_MAX and len(entry.value or b"") <= VALUE_BYTES_MAX
    return (
        is_sized and placeholder.expires_ms == sibling_tag and not value.startswith(collections.HEADER_MAGIC)
    )


def _is_collection_row(row: Row, entry: Entry) -> bool:
    prefix, kind = collections.prefix_of(row.owner), collections.row_kind(entry.key)
    if entry.expires_ms > TIME_MS_MAX:
        return False
    if kind is None:
        return entry.key == collections.ttl_key(prefix) and collections.deadline_of(entry) <= TIME_MS_MAX
    if entry.value is None:
        return entry.key.startswith(prefix) and len(entry.key) == collections.ROW_KEY_BYTES
    try:
        member = collections.decode_member(entry)
    except collections.MalformedRow:
        return False
    return _is_member(member, kind) and entry.key == collections.member_key(prefix, kind, member.name)


def _is_member(member: collections.CollectionMember, kind: CollectionKind) -> bool:
    if len(member.name) + len(member.value) > VALUE_BYTES_MAX:
        return False
    if kind is CollectionKind.HASH:
        return True
    is_valid = not member.value if kind is CollectionKind.SET else score_of(member.value) is not None
    return is_valid and not member.expires_ms


def _is_counter_row(entry: Entry) -> bool:
    """Return whether `entry` is a well-formed increment row or reset row.

    A tombstone is not accepted, because members delete the rows of ended generations themselves.
    """
    counter = counters.counter_of(entry)
    return (
        counter is not None
        and counter.is_counter
        and not (entry.expires_ms or entry.is_lifted)
        and entry.key.startswith(counters.counter_prefix(counter))
        and len(entry.key) >= INCREMENT_KEY_BYTES
        and entry.key[INCREMENT_KEY_BYTES:] in (b"", counters.RESET_SUFFIX)
        and _is_amount((entry.value or b"").partition(b" ")[0])
    )


def _is_amount(text: bytes) -> bool:
    return len(text) <= 21 and text.removeprefix(b"-").isdigit() and abs(int(text)) <= AMOUNT_MAX
