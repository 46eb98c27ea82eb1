"""The wire format of snapshot blocks, and how a donor builds them.

A block holds consecutive rows of one keyspace in key order. *Plain* rows (see `is_plain`) are sent in columns, with
their checksums and digests, so that the receiver can store them without handling each row. All other rows are sent
as in a sync chunk.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter, lt
from typing import Annotated

import msgspec

from ...core.blob_format import REF_MAGIC
from ...core.rows import Entry, RowBlock
from ...errors import CloseReason, ProtocolViolation
from ...keyspaces.definitions import INTERNAL_KEYSPACES
from ...limits import ROW_BUCKETS
from ...replica.digests import FIRST_FULL_KEY, bucket_of
from ...replica.entry import DIGEST_MODULUS, Refreshes, Sources, from_rows, hashes_of
from ...replica.messages import OriginRows, group_by_origin
from ...replica.store import CorruptRow, Origin
from ...types import FullKey, NodeId, Payload
from ...wire.fields import Counter, Id32, KeyBytes, Timestamp, ValueBytes
from .limits import BLOCK_BYTES_MAX, BLOCK_ROWS_MAX

DIGEST_BYTES = 16

Position = tuple[Counter, KeyBytes]
"""A (keyspace, key) in the order in which a snapshot is sent."""

BucketSum = tuple[
    Annotated[int, msgspec.Meta(ge=0, lt=ROW_BUCKETS)],
    Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES)],
]


class BlockRequest(Payload, frozen=True):
    """Requests the rows that follow `after`, or the first rows if that is None.

    `session` is the sync session in which the snapshot was offered. `shard` is a (keyspace, index), or None for the
    root store.
    """

    session: Counter
    after: Position | None
    shard: tuple[Counter, Counter] | None = None


class PlainRows(Payload, frozen=True):
    """The columns of a block's plain rows, as in `RowBlock`, and the sum of their hashes in each bucket."""

    origins: list[tuple[Id32, Counter]]
    keys: list[KeyBytes]
    values: list[ValueBytes]
    origin_indexes: list[Counter]
    seqs: list[Counter]
    hlcs: list[Timestamp]
    checksums: list[Counter]
    bucket_sums: list[BucketSum]


class SnapshotBlock(Payload, frozen=True):
    """All rows of the donor from the requested position up to `position`, in the keyspace of `position`.

    `groups`, `refreshes` and `sources` hold the rows that are not plain, as in `Chunk`.
    """

    position: Position
    is_last: bool
    plain: PlainRows
    groups: list[OriginRows]
    refreshes: tuple[Refreshes, ...]
    sources: tuple[Sources, ...]

    @classmethod
    def decode(cls, encoded: bytes, after: FullKey | None) -> SnapshotBlock:
        """Decode the block that follows `after`. Raises `ProtocolViolation` (MALFORMED) if it is invalid."""
        try:
            block = msgspec.msgpack.decode(encoded, type=cls)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ProtocolViolation(CloseReason.MALFORMED, f"a block cannot be decoded: {error}") from None
        after = after or FIRST_FULL_KEY
        if not ((block.is_last or block.position > after) and block._has_valid_columns(after)):
            raise ProtocolViolation(
                CloseReason.MALFORMED, "the rows of a block are incomplete or out of order"
            )
        return block

    def plain_rows(self) -> RowBlock:
        rows = self.plain
        origins = [(NodeId(node), lineage) for node, lineage in rows.origins]
        return RowBlock(
            self.position[0],
            origins,
            rows.keys,
            rows.values,
            rows.origin_indexes,
            rows.seqs,
            rows.hlcs,
            rows.checksums,
        )

    def bucket_sums(self) -> list[int]:
        """Return the sum of the hashes of the plain rows in each bucket."""
        sums = [0] * ROW_BUCKETS
        for bucket, digest in self.plain.bucket_sums:
            sums[bucket] = int.from_bytes(digest, "big")
        return sums

    def other_entries(self) -> Iterator[Entry]:
        """Yield the rows that are not plain."""
        refreshes, sources = iter(self.refreshes), iter(self.sources)
        for group in self.groups:
            origin = (NodeId(group.node), group.lineage)
            yield from from_rows(origin, group.rows, next(refreshes, ()), next(sources, ()))

    def _has_valid_columns(self, after: FullKey) -> bool:
        (keyspace, last_key), rows = self.position, self.plain
        keys = rows.keys
        if {len(rows.values), *map(len, (rows.origin_indexes, rows.seqs, rows.hlcs, rows.checksums))} != {
            len(keys)
        }:
            return False
        return not keys or (
            keyspace not in INTERNAL_KEYSPACES
            and max(rows.origin_indexes) < len(rows.origins) <= len(keys) <= BLOCK_ROWS_MAX
            and (keyspace, keys[0]) > max(after, (keyspace, b""))
            and keys[-1] <= last_key
            and all(map(lt, keys, keys[1:], strict=False))
        )


def is_plain(entry: Entry) -> bool:
    """Return whether an entry is a client's value whose arrival for an absent key requires nothing but storing it.

    That excludes tombstones, values that expire or name a blob, and all parts of counters, siblings and collections.
    """
    return not (
        entry.value is None
        or entry.expires_ms
        or entry.refreshes
        or entry.source
        or not entry.key
        or entry.keyspace in INTERNAL_KEYSPACES
        or entry.value.startswith(REF_MAGIC)
    )


class BlockBuilder:
    """Builds the block that follows the position `after`, in steps between which the store may change.

    A block has at most `merged_rows_max` rows that are not plain, and twice as many rows in total.
    """

    def __init__(self, after: FullKey | None, merged_rows_max: int) -> None:
        self.position = after or FIRST_FULL_KEY
        """The (keyspace, key) of the last row that was added."""
        self._merged_rows_max = merged_rows_max
        self._rows_max = min(2 * merged_rows_max, BLOCK_ROWS_MAX)
        self._plain = PlainRows([], [], [], [], [], [], [], [])
        self._others: list[Entry] = []
        self._origin_indexes: dict[Origin, int] = {}
        self._sums: defaultdict[int, int] = defaultdict(int)
        self._bytes = 0
        self._is_last = False

    def add(self, rows: Iterable[tuple[Entry, int]], count: int) -> bool:
        """Add up to `count` rows, and return whether the block is complete.

        `rows` yields (entry, checksum) for every row after `position`. Raises `CorruptRow` if they are out of order.
        """
        plain: list[Entry] = []
        checksums = self._plain.checksums
        others = self._others
        position = self.position
        size = self._bytes
        count = min(count, self._rows_max - len(checksums) - len(others), self._merged_rows_max - len(others))
        is_full = False
        for entry, checksum in islice(rows, count):
            if (full_key := (entry.keyspace, entry.key)) <= position:
                raise CorruptRow(f"key {entry.key!r} is out of order in the index")
            size += len(entry.key) + len(entry.value or b"") + len(entry.source)
            if (size > BLOCK_BYTES_MAX or entry.keyspace != position[0]) and (checksums or others):
                is_full = True
                break
            if is_plain(entry):
                plain.append(entry)
                checksums.append(checksum)
            else:
                others.append(entry)
            position, count = full_key, count - 1
        self._add_plain(plain)
        self.position = position
        self._bytes = size
        self._is_last = count > 0 and not is_full
        return count > 0 or len(others) in (self._merged_rows_max, self._rows_max - len(checksums))

    def encode(self) -> bytes:
        sums = [
            (bucket, (total % DIGEST_MODULUS).to_bytes(DIGEST_BYTES, "big"))
            for bucket, total in self._sums.items()
        ]
        plain = msgspec.structs.replace(self._plain, origins=list(self._origin_indexes), bucket_sums=sums)
        others = group_by_origin(sorted(self._others, key=attrgetter("seq")))
        return msgspec.msgpack.encode(
            SnapshotBlock(max(self.position, (0, b"")), self._is_last, plain, *others)
        )

    def _add_plain(self, entries: list[Entry]) -> None:
        plain = self._plain
        indexes = self._origin_indexes
        sums = self._sums
        plain.keys.extend([entry.key for entry in entries])
        plain.values.extend([entry.value or b"" for entry in entries])
        plain.origin_indexes.extend(
            [indexes.setdefault((entry.node, entry.lineage), len(indexes)) for entry in entries]
        )
        plain.seqs.extend([entry.seq for entry in entries])
        plain.hlcs.extend([entry.hlc for entry in entries])
        for entry in entries:
            sums[bucket_of(entry.key)] += hashes_of(entry)[0]
