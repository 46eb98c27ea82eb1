"""The rows that the core stores: entries, version vector elements, metadata and records.

The effect `Stage` carries them to the runtime, and the `Store` interface reads them back.
"""

from bisect import bisect_left
from collections.abc import Iterator

import msgspec

from ..expiry_encoding import Lifetime
from ..types import NodeId

LAST_REPLICA_META_KEY = "last_replica"
"""The key of the `MetaRow` that holds the highest number that this store has given to a shard replica."""


class Entry(msgspec.Struct, Lifetime, frozen=True, gc=False):
    """One version of one key: the unit that is stored, replicated and compared.

    `(node, lineage, seq)` is the entry's *dot*, its permanent unique id. Entries refer to no containers and are not
    tracked by Python's garbage collector, so 100,000 cached entries cause no pause.
    """

    keyspace: int
    key: bytes
    hlc: int
    node: NodeId
    lineage: int
    seq: int
    value: bytes | None  # None for a tombstone
    expires_ms: int = 0  # expiry_encoding.py defines the encoding of this field and the next
    refreshes: int = 0
    source: bytes = b""  # for a TTL refresh, the dot of the original write (replica/write_provenance.py)

    @property
    def version(self) -> tuple[int, NodeId, int, int]:
        """The identity of this write, unique in the cluster: (timestamp, node, lineage, seq)."""
        return (self.hlc, self.node, self.lineage, self.seq)

    @property
    def value_hlc(self) -> int:
        """The timestamp by which the value is ordered: for a TTL refresh that of the original write, else `hlc`."""
        return (self.refreshes and self.refreshed_hlc) or self.hlc

    @property
    def is_lifted(self) -> bool:
        """Whether the entry was rewritten to rank above its own timestamp (see antientropy/pre_horizon.py)."""
        return self.refreshed_hlc > self.hlc

    @property
    def write_hlc(self) -> int:
        """The timestamp of the client's write.

        It equals `value_hlc` unless the entry was rewritten to rank higher.
        """
        return min(self.value_hlc, self.hlc)

    @property
    def is_strong_refresh(self) -> bool:
        """Whether the entry refreshes an earlier write and wins against weak refreshes of it (see `is_weak`)."""
        return 0 < self.refreshed_hlc < self.hlc and not self.is_weak

    @property
    def is_recovered(self) -> bool:
        """Whether this is a backup's copy of a decided write with the timestamp `refreshes`, and stands for it.

        See features/conditions/drafts.py. A refresh that changes a TTL has a source.
        """
        return self.hlc == self.refreshes + 1 and not self.source

    @property
    def rank(self) -> tuple[int, bool, int, bytes, int, int]:
        """The last-write-wins sort key, a total order over all entries. The larger rank wins.

        A TTL refresh sorts by the timestamp of the original write, so it never wins against a later write.
        """
        if not self.refreshes:
            return (self.hlc, False, self.hlc, self.node, self.lineage, self.seq)
        return (self.value_hlc, self.is_strong_refresh, *self.version)

    @property
    def origin(self) -> tuple[NodeId, int]:
        """The id of the entry's writer, (node, lineage). Sequence numbers are assigned per origin."""
        return (self.node, self.lineage)

    @property
    def is_lease(self) -> bool:
        """Whether this is the internal entry that names its keyspace's primary. Clients never see it.

        See keyspaces/primary_lease_record.py.
        """
        return not self.key

    def is_live_at(self, time_ms: int) -> bool:
        return self.value is not None and (self.expires_ms == 0 or self.expires_ms > time_ms)


class RowBlock(msgspec.Struct, frozen=True):
    """Entries from a snapshot, in columns sorted by key. They have values, never expire, and replace no entry.

    `origin_indexes` refers to `origins`. `checksums` are those that the rows have in a root store.
    """

    keyspace: int
    origins: list[tuple[NodeId, int]]
    keys: list[bytes]
    values: list[bytes]
    origin_indexes: list[int]
    seqs: list[int]
    hlcs: list[int]
    checksums: list[int]

    @property
    def size(self) -> int:
        """The total length of the keys and values, in bytes."""
        return sum(map(len, self.keys)) + sum(map(len, self.values))

    def entry_at(self, index: int) -> Entry:
        origin = self.origins[self.origin_indexes[index]]
        return Entry(
            self.keyspace, self.keys[index], self.hlcs[index], *origin, self.seqs[index], self.values[index]
        )

    def entries(self) -> Iterator[Entry]:
        return map(self.entry_at, range(len(self.keys)))

    def get(self, keyspace: int, key: bytes) -> Entry | None:
        index = bisect_left(self.keys, key, hi=len(self.keys) - 1)
        return self.entry_at(index) if (self.keyspace, self.keys[index]) == (keyspace, key) else None


class DroppedRow(msgspec.Struct, frozen=True, gc=False):
    """An instruction to remove a key's entry from the store without leaving a tombstone."""

    keyspace: int
    key: bytes


class HeadRow(msgspec.Struct, frozen=True, gc=False):
    """A stored version vector element: the sequence numbers of `(node, lineage)` that this store covers.

    These are all numbers up to `head`, and the ranges in `beyond`. `purged_seq` is the highest number whose
    tombstone was purged (see `Coverage`).
    """

    node: NodeId
    lineage: int
    head: int
    beyond: tuple[tuple[int, int], ...] = ()
    purged_seq: int = 0


class MetaRow(msgspec.Struct, frozen=True, gc=False):
    """A named metadata value in the store, such as the clock's highest timestamp."""

    name: str
    value: bytes


class RecordRow(msgspec.Struct, frozen=True, gc=False):
    """A small stored record of a kind such as `member` or `ticket`. A `value` of None deletes the record."""

    kind: str
    key: bytes
    value: bytes | None


class ReplicaRow(msgspec.Struct, frozen=True, gc=False):
    """Registers this node's replica of one shard under a `number` that is never used again, or marks it dropped."""

    number: int
    keyspace: int
    shard: int
    is_dropped: bool = False


class ShardRows(msgspec.Struct, frozen=True):
    """Rows for the separate store of the shard replica with the number `replica`. They are never nested."""

    replica: int
    rows: tuple[StoreRow, ...]


class PurgeReplica(msgspec.Struct, frozen=True, gc=False):
    """Erases up to `rows_max` entries of a dropped shard replica, and everything else of it once none remain."""

    replica: int
    rows_max: int


StoreRow = (
    Entry | RowBlock | DroppedRow | HeadRow | MetaRow | RecordRow | ReplicaRow | ShardRows | PurgeReplica
)
