"""Test doubles for a simulated node: fast signing keys that still reject forgeries, and an in-memory disk.

`Disk` is the state that survives a crash. Rows get there only through `apply`, so a crash loses rows that were
staged but not applied, as it loses unsynced writes on a real disk.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from hashlib import blake2b
from itertools import pairwise

from peernode.protocol.collections.layout import position_of
from peernode.protocol.core.rows import (
    DroppedRow,
    Entry,
    HeadRow,
    MetaRow,
    PurgeReplica,
    RecordRow,
    ReplicaRow,
    ShardRows,
    StoreRow,
)
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.limits import SCAN_EXPIRED_SAMPLE
from peernode.protocol.replica.entry import dead_since_ms
from peernode.protocol.replica.seq_ranges import NO_COVERAGE, Coverage
from peernode.protocol.replica.store import Origin, is_in_sparse_scan
from peernode.protocol.types import CertificateChains, ClusterId, FullKey, IssuerEdge, NodeId


class Authority:
    """Replaces public-key cryptography with keyed hashes, by knowing the secret of every node."""

    def __init__(self, seed: bytes) -> None:
        self._seed = seed
        self.cluster_id = ClusterId(self._hash(b"cluster", b"", 16))

    def sign(self, node_id: NodeId, message: bytes) -> bytes:
        return self._hash(b"sign" + node_id, message, 64)

    def credential(self, node_id: NodeId) -> tuple[bytes, ...]:
        return (self._hash(b"member", node_id, 32),)

    def node_id(self, name: str) -> NodeId:
        return NodeId(self._hash(b"id", name.encode(), 32))

    def _hash(self, purpose: bytes, message: bytes, size: int) -> bytes:
        return blake2b(message, digest_size=size, key=blake2b(self._seed + purpose).digest()).digest()


class FakeKeys:
    """`peernode.protocol.types.Keys` for the simulator."""

    def __init__(self, authority: Authority, name: str, inviters: tuple[NodeId, ...] = ()) -> None:
        self._authority = authority
        self.node_id = authority.node_id(name)
        self.cluster_id = authority.cluster_id
        self.cluster_key = authority.cluster_id * 2
        self.credential = (*authority.credential(self.node_id), *inviters)

    def sign(self, message: bytes) -> bytes:
        return self._authority.sign(self.node_id, message)

    def verify(self, node_id: NodeId, signature: bytes, message: bytes) -> bool:
        return self._authority.sign(node_id, message) == signature

    def proves_membership(self, node_id: NodeId, credential: tuple[bytes, ...]) -> bool:
        return self._authority.credential(node_id) == tuple(shown[:32] for shown in credential[:1])

    def inviters(self, credential: tuple[bytes, ...]) -> tuple[NodeId, ...]:
        return tuple(map(NodeId, credential[1:]))

    def issuer_edges(self, node_id: NodeId, credential: tuple[bytes, ...]) -> list[IssuerEdge]:
        member = b"".join(credential[:1])
        nodes = [NodeId(member[at : at + 32]) for at in range(32, len(member), 32)]
        path = (node_id, *self.inviters(credential))
        return [*pairwise(path), *zip(nodes[::2], nodes[1::2], strict=False)]

    def accepts(self, chains: CertificateChains) -> bool:
        return self.proves_membership(self.node_id, chains.chain)

    def issue(self, node_id: NodeId, earlier: Iterable[IssuerEdge] = ()) -> CertificateChains:
        (member,) = self._authority.credential(node_id)
        return CertificateChains((member + b"".join(map(b"".join, earlier)),), ())


class Disk:
    """Durable rows of one node; implements `peernode.protocol.replica.store.Store`."""

    def __init__(self) -> None:
        self.entries: dict[FullKey, Entry] = {}
        self._full_keys: list[FullKey] = []
        """The keys of `entries`, sorted."""
        self._by_origin: dict[Origin, set[tuple[int, FullKey]]] = {}
        """The (seq, key) pairs of each origin. After a disk rollback, two entries may share a sequence number."""
        self._expiring: dict[FullKey, Entry] = {}
        self._tombstones: dict[FullKey, Entry] = {}
        """Like `_expiring`, a subset of `entries` in the same order."""
        self._coverage: dict[Origin, Coverage] = {}
        self.corrupt_keys: set[FullKey] = set()
        self.is_damaged = False
        """Whether a row was lost or altered without the node's knowledge."""
        self._marks: dict[str, bytes] = {}
        self._records: dict[str, dict[bytes, bytes]] = {}
        self._replicas: dict[int, ReplicaRow] = {}
        self.shards: dict[int, Disk] = {}

    def copy(self) -> Disk:
        """Return an independent copy of the disk, for use as a backup."""
        return deepcopy(self)

    def apply(self, rows: tuple[StoreRow, ...]) -> None:
        """Store the rows of one commit atomically and durably."""
        for row in rows:
            match row:
                case Entry():
                    self._put(row)
                case DroppedRow(keyspace, key) if (keyspace, key) in self.entries:
                    self._remove((keyspace, key))
                case HeadRow(node, lineage, head, beyond, gone):
                    self._coverage[node, lineage] = Coverage(head, beyond, gone)
                case MetaRow(name, value):
                    self._marks[name] = value
                case RecordRow(kind, key, None):
                    self._records.get(kind, {}).pop(key, None)
                case RecordRow(kind, key, bytes(value)):
                    self._records.setdefault(kind, {})[key] = value
                case ReplicaRow():
                    self._replicas[row.number] = row
                case ShardRows(replica, shard_rows):
                    self.shard(replica).apply(shard_rows)
                case PurgeReplica(replica, rows_max):
                    self._purge(replica, rows_max)

    def replicas(self) -> list[ReplicaRow]:
        return [row for _, row in sorted(self._replicas.items())]

    def shard(self, replica: int) -> Disk:
        if replica not in self.shards:
            self.shards[replica] = Disk()
        return self.shards[replica]

    def _purge(self, replica: int, rows_max: int) -> None:
        shard = self.shard(replica)
        for full_key in shard._full_keys[:rows_max]:
            shard._remove(full_key)
        if not shard.entries:
            del self.shards[replica], self._replicas[replica]

    def lose(self, full_key: FullKey) -> None:
        """Remove a row silently, without updating the stored version vector or digests."""
        self.is_damaged = True
        self._remove(full_key)

    def _remove(self, full_key: FullKey) -> None:
        old = self.entries.pop(full_key)
        del self._full_keys[bisect_left(self._full_keys, full_key)]
        self._by_origin[old.origin].discard((old.seq, full_key))
        self._expiring.pop(full_key, None)
        self._tombstones.pop(full_key, None)

    def _put(self, entry: Entry) -> None:
        full_key = (entry.keyspace, entry.key)
        if full_key in self.entries:
            self._remove(full_key)
        self.entries[full_key] = entry
        insort(self._full_keys, full_key)
        self._by_origin.setdefault(entry.origin, set()).add((entry.seq, full_key))
        if entry.expires_ms:
            self._expiring[full_key] = entry
        if entry.value is None or (entry.is_counter and entry.has_expiry):
            self._tombstones[full_key] = entry

    def get(self, keyspace: int, key: bytes) -> Entry | None:
        return self.entries.get((keyspace, key))

    def get_many(self, keyspace: int, keys: Sequence[bytes]) -> list[Entry | None]:
        return [self.get(keyspace, key) for key in keys]

    def may_hold(self, entries: Sequence[Entry]) -> set[bytes]:
        return {it.key for it in entries if (it.keyspace, it.key) in self.entries}

    def scan(
        self, keyspace: int, prefix: bytes, after: bytes | None, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        for full_key in self._full_keys[bisect_left(self._full_keys, (keyspace, prefix)) :]:
            if full_key[0] != keyspace or not full_key[1].startswith(prefix):
                return
            if after is None or full_key[1] > after:
                yield self.entries[full_key]

    def scan_present(
        self, keyspace: int, prefix: bytes, after: bytes | None, time_ms: int, corrupt: list[bytes]
    ) -> Iterator[Entry]:
        for entry in self.scan(keyspace, prefix, after, corrupt):
            is_skipped = 0 < entry.expires_ms <= time_ms and entry.seq % SCAN_EXPIRED_SAMPLE
            is_present = entry.value is not None or entry.is_versioned
            if is_present and not entry.is_deleted_counter and not is_skipped:
                yield entry

    def scan_sparse(
        self,
        keyspace: int,
        prefix: bytes,
        after: bytes | None,
        heads: dict[Origin, int],
        corrupt: list[bytes],
    ) -> Iterator[Entry]:
        return (it for it in self.scan(keyspace, prefix, after, corrupt) if is_in_sparse_scan(it, heads))

    def version_of(self, keyspace: int, key: bytes) -> tuple[int, NodeId, int, int] | None:
        entry = self.entries.get((keyspace, key))
        return entry and entry.version

    def member_rows(
        self,
        groups: Sequence[bytes],
        after: bytes,
        up_to: bytes,
        time_ms: int,
        corrupt: list[bytes] | None = None,
        *,
        descending: bool = False,
    ) -> Iterator[Entry]:
        for group in sorted(groups):
            rows = [it for it in self.scan(MEMBERS_KEYSPACE, group, None) if it.is_live_at(time_ms)]
            rows = [it for it in rows if after < position_of(it) <= up_to]
            yield from sorted(rows, key=position_of, reverse=descending)

    def entries_after(self, full_key: FullKey) -> Iterator[Entry]:
        yield from [self.entries[other] for other in self._full_keys if other > full_key]

    def full_keys_after(self, full_key: FullKey) -> Iterator[FullKey]:
        yield from [other for other in self._full_keys if other > full_key]

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        for seq, full_key in sorted(self._by_origin.get(origin, ())):
            if seq > after_seq:
                yield self.entries[full_key]

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        return [entry.seq for entry in self.by_origin(origin, after_seq)][:limit]

    def has_untraceable_rows(self) -> bool:
        return False

    def max_seq(self, origin: Origin) -> int:
        return max((seq for seq, _ in self._by_origin.get(origin, ())), default=0)

    def expiring(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        return (entry for entry in self.expired_entries(after_ms, until_ms) if entry.value is not None)

    def purgeable_values(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        return (entry for entry in self.expiring(after_ms, until_ms) if not entry.is_counter)

    def expired_entries(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        after_ms = max(after_ms, 0)
        matches = [entry for entry in self._expiring.values() if after_ms < entry.expires_ms <= until_ms]
        yield from sorted(matches, key=lambda entry: entry.expires_ms)

    def next_expiry(self, after_ms: int) -> int | None:
        later = (entry.expires_ms for entry in self._expiring.values() if entry.expires_ms > max(after_ms, 0))
        return min(later, default=None)

    def next_tombstone_keyspace(self, keyspace: int) -> int | None:
        return min((it.keyspace for it in self._tombstones.values() if it.keyspace > keyspace), default=None)

    def tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> Iterator[Entry]:
        matches = (
            it
            for it in self._tombstones.values()
            if it.keyspace == keyspace and from_ms <= dead_since_ms(it) <= until_ms
        )
        yield from sorted(matches, key=dead_since_ms)

    def nth_newest_tombstone_ms(self, keyspace: int, until_ms: int, count: int) -> int | None:
        matches = list(self.tombstones(keyspace, 0, until_ms))
        return dead_since_ms(matches[-count - 1]) if len(matches) > count else None

    def count_tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> int:
        return len(list(self.tombstones(keyspace, from_ms, until_ms)))

    @contextmanager
    def snapshot(self) -> Iterator[None]:
        yield

    def coverage(self) -> dict[Origin, Coverage]:
        known: dict[Origin, Coverage] = dict.fromkeys(self._by_origin, NO_COVERAGE)
        return known | self._coverage

    def get_meta(self, name: str) -> bytes | None:
        return self._marks.get(name)

    def records(self, kind: str) -> dict[bytes, bytes]:
        return dict(self._records.get(kind, {}))

    def record(self, kind: str, key: bytes) -> bytes | None:
        return self._records.get(kind, {}).get(key)

    def records_after(self, kind: str, after: bytes, count: int) -> dict[bytes, bytes]:
        return dict(sorted(it for it in self._records.get(kind, {}).items() if it[0] > after)[:count])
