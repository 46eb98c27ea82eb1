"""The stored form of a record, which is a row with a TTL in the internal keyspace of the conflict log.

    row key   `HISTORY_PREFIX`, the keyspace id, the key's first bytes, 0, a hash of the key, the node, a slot
    value     a `Record`

The part up to the hash is the key's *stem*. The rows of one key are therefore adjacent, and those of a prefix lie in
one range. Each node writes only its own slots, so concurrent writes lose no record.
"""

from collections.abc import Iterator
from hashlib import blake2b
from itertools import groupby
from typing import NamedTuple

import msgspec

from ...core.blob_format import reference_in
from ...core.rows import Entry
from ...errors import try_decode
from ...keyspaces.definitions import CONFLICT_LOG_KEYSPACE
from ...limits import HISTORY_VALUE_BYTES_MAX
from ...replica.store import Store
from ...types import FullKey

HISTORY_PREFIX = b"\xff" * 8
"""It sorts after the node ids with which the rows of the conflict log begin."""
KEY_PART_BYTES = 960
NODE_PART_BYTES = 8
SUFFIX_BYTES = NODE_PART_BYTES + 1


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value that `user` has replaced at `at_ms`, and that its key had had since `since_ms`.

    `value` is None if only its `size` was kept. `successor` is the version that has replaced it, or None for a
    delete. A write that has changed nothing leaves a record with `is_unchanged`, which only links two versions.
    """

    key: bytes
    value: bytes | None
    size: int
    version: str
    timestamp: int
    since_ms: int
    at_ms: int
    successor: str | None
    user: str
    expires_ms: int
    """When the value would have expired, or 0."""
    is_asked: bool
    """Whether the writer has asked for the record. Those that only a rule has asked for are dropped first."""
    is_unchanged: bool


class KeyRange(NamedTuple):
    """One key of a keyspace or, with `is_prefix`, all that start with it."""

    keyspace: int
    key: bytes
    is_prefix: bool

    @property
    def row_prefix(self) -> bytes:
        """The beginning of the range's rows. A few rows of other keys can share it."""
        full_key = self.keyspace, self.key
        return _beginning_of(full_key) if self.is_prefix else stem_of(full_key)

    def includes(self, key: bytes) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key


class KeyRecords(NamedTuple):
    """The live records of one key with their rows, oldest first, and how many rows were read to find them."""

    stem: bytes
    records: list[tuple[Record, Entry]]
    row_count: int


def is_keepable(entry: Entry) -> bool:
    """Return whether a record can hold the value of an entry, and not only its size."""
    return len(entry.value or b"") <= HISTORY_VALUE_BYTES_MAX and reference_in(entry.value) is None


def stem_of(full_key: FullKey) -> bytes:
    return _beginning_of(full_key) + b"\0" + blake2b(full_key[1], digest_size=8).digest()


def _beginning_of(full_key: FullKey) -> bytes:
    return HISTORY_PREFIX + full_key[0].to_bytes(8, "big") + full_key[1][:KEY_PART_BYTES]


def position_of(record: Record, row: Entry) -> bytes:
    """Return a byte string that orders records by key, and those of one key by age."""
    age = b"%016x%016x" % (record.timestamp, record.at_ms)
    return row.key[:-SUFFIX_BYTES] + age + row.key[-SUFFIX_BYTES:]


def stem_in(position: bytes) -> bytes:
    return position[: -32 - SUFFIX_BYTES]


def end_of(stem: bytes) -> bytes:
    """Return a position that follows all records of a key, and all their rows."""
    return stem + b"\xff" * (32 + SUFFIX_BYTES)


def scan_records(store: Store, keys: KeyRange, after: bytes | None, time_ms: int) -> Iterator[KeyRecords]:
    """Yield the records of each key in a range that follow the position `after`. Raises `CorruptRow`."""
    rows = store.scan(CONFLICT_LOG_KEYSPACE, keys.row_prefix, after and stem_in(after))
    for stem, group in groupby(rows, lambda row: row.key[:-SUFFIX_BYTES]):
        slots = [(try_decode(row.value, Record) if row.is_live_at(time_ms) else None, row) for row in group]
        records = [
            (record, row)
            for record, row in slots
            if record and keys.includes(record.key) and position_of(record, row) > (after or b"")
        ]
        yield KeyRecords(stem, sorted(records, key=lambda pair: position_of(*pair)), len(slots))
