"""The replica's read-only interface to storage.

The store has only committed rows. Writing is an effect (`Stage`), never a call. The daemon implements the interface
with SQLite (`peernode.store`), and tests with an in-memory store.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Protocol

from ..core.rows import Entry, ReplicaRow
from ..errors import RequestError
from ..types import FullKey, NodeId
from .seq_ranges import Coverage

Origin = tuple[NodeId, int]
"""(node, lineage): a writer whose entries are numbered in one sequence.

The lineage changes when the node's disk may have been rolled back.
"""


class CorruptRow(Exception):
    """A stored row does not match its checksum. It is neither served nor sent."""


def corrupt_row_error(key: bytes) -> RequestError:
    """Return the error for a client whose read of `key` hit a corrupt row."""
    return RequestError(
        "internal",
        f"the stored entry is damaged: key {key!r} fails its checksum",
        "write the key again, or read it from another member",
    )


class Store(Protocol):
    """Read access to the committed rows.

    All methods are fast, since they read single rows or ranges of an index. Reads may raise `CorruptRow`.
    """

    corrupt_keys: set[FullKey]
    """The keys whose rows have failed a read, and have not been replaced since. It may not hold all of them."""

    def get(self, keyspace: int, key: bytes) -> Entry | None: ...

    def get_many(self, keyspace: int, keys: Sequence[bytes]) -> list[Entry | None]:
        """Return the result of `get` for each key. Raises `CorruptRow` if any of the rows is corrupt."""
        ...

    def may_hold(self, entries: Sequence[Entry]) -> Container[bytes]:
        """Return those keys of `entries` that may be stored: false positives are possible, misses are not.

        Per key, this costs a fraction of a `get`.
        """
        ...

    def scan(
        self, keyspace: int, prefix: bytes, after: bytes | None, corrupt: list[bytes] | None = None
    ) -> Iterable[Entry]:
        """Return the entries, including tombstones, whose keys start with `prefix` and follow `after`.

        They are in key order. If a `corrupt` list is given, corrupt rows are skipped and their keys are appended to
        it.
        """
        ...

    def scan_present(
        self, keyspace: int, prefix: bytes, after: bytes | None, time_ms: int, corrupt: list[bytes]
    ) -> Iterable[Entry]:
        """Return entries like `scan`, but without tombstones, whose number does not affect the cost.

        The tombstone of a key with siblings is returned, because a concurrent write may have survived it. Of the
        values that have expired by `time_ms`, about one in `SCAN_EXPIRED_SAMPLE` is still returned. The caller must
        discard these, and can stop at one of them instead of waiting for the end of a long stretch of expired
        values. The same holds for the tombstones of the last few seconds.
        """
        ...

    def scan_sparse(
        self,
        keyspace: int,
        prefix: bytes,
        after: bytes | None,
        heads: Mapping[Origin, int],
        corrupt: list[bytes],
    ) -> Iterable[Entry]:
        """Return entries like `scan`, but skip most tombstones (those for which `is_plain_tombstone` holds).

        Such a tombstone is still returned if the version vector `heads` lists its writer with a lower sequence
        number. About one in `SPARSE_SAMPLE` of the others is returned too, so that the caller can pause a long scan
        there.
        """
        ...

    def version_of(self, keyspace: int, key: bytes) -> tuple[int, NodeId, int, int] | None:
        """Return the unverified `Entry.version` that a corrupt row is stored under, if its dot is known."""
        ...

    def member_rows(
        self,
        groups: Sequence[bytes],
        after: bytes,
        up_to: bytes,
        time_ms: int,
        corrupt: list[bytes] | None = None,
        *,
        descending: bool = False,
    ) -> Iterable[Entry]:
        """Return the collection rows in `groups` that are live at `time_ms`, with after < position <= up_to.

        They are sorted by group and position (see collections/layout.py). Tombstones and rows outside the range do
        not affect the cost. `corrupt` is as for `scan`. `descending` reverses the order within each group.
        """
        ...

    def entries_after(self, full_key: FullKey) -> Iterable[Entry]:
        """Return all entries after `full_key` in (keyspace, key) order, including tombstones.

        Corrupt rows are skipped.
        """
        ...

    def full_keys_after(self, full_key: FullKey) -> Iterable[FullKey]:
        """Return each (keyspace, key) after `full_key` in order, from an index, without reading the rows."""
        ...

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterable[Entry]:
        """Return the current entries of `origin` with sequence numbers above `after_seq`, in order.

        `corrupt` is as for `scan`.
        """
        ...

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        """Return the first `limit` sequence numbers above `after_seq` among an origin's stored entries.

        They come from an index, so those of corrupt rows are included.
        """
        ...

    def has_untraceable_rows(self) -> bool:
        """Return whether there are corrupt rows whose origin is lost, so that `by_origin` cannot report them."""
        ...

    def max_seq(self, origin: Origin) -> int:
        """Return the highest sequence number among an origin's stored entries, or 0 if there are none.

        It may be beyond the origin's head.
        """
        ...

    def expiring(self, after_ms: int, until_ms: int) -> Iterable[Entry]:
        """Return the entries that have a value and after_ms < expires_ms <= until_ms, by expiry time.

        Corrupt rows are skipped.
        """
        ...

    def purgeable_values(self, after_ms: int, until_ms: int) -> Iterable[Entry]:
        """Return the values that expire in (after_ms, until_ms], like `expiring`, but without counters.

        A counter needs its value for as long as its entry exists.
        """
        ...

    def expired_entries(self, after_ms: int, until_ms: int) -> Iterable[Entry]:
        """Return all entries that expire in (after_ms, until_ms], by expiry time.

        This includes counters, and entries whose values have been purged.
        """
        ...

    def next_expiry(self, after_ms: int) -> int | None:
        """Return the earliest expiry time after `after_ms`, or None if no entry expires later.

        The time may be that of an entry that was replaced in the last few seconds.
        """
        ...

    def next_tombstone_keyspace(self, keyspace: int) -> int | None:
        """Return the first keyspace after `keyspace` that has tombstones, or None.

        Entries without a value and counters with an expiry both count as tombstones. A keyspace that was written in
        the last few seconds may be returned although it has none.
        """
        ...

    def tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> Iterable[Entry]:
        """Return a keyspace's tombstones with from_ms <= `dead_since_ms` <= until_ms, oldest first.

        Corrupt rows are skipped.
        """
        ...

    def nth_newest_tombstone_ms(self, keyspace: int, until_ms: int, count: int) -> int | None:
        """Skip the `count` newest tombstones up to `until_ms`, and return the next one's `dead_since_ms`.

        Return None if the keyspace has no further tombstone. This method and `count_tombstones` may describe the
        store as it was a few seconds ago.
        """
        ...

    def count_tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> int:
        """Return the number of a keyspace's tombstones with from_ms <= `dead_since_ms` <= until_ms."""
        ...

    def snapshot(self) -> AbstractContextManager[None]:
        """Return a context manager within which all reads see the same state of the store."""
        ...

    def coverage(self) -> dict[Origin, Coverage]: ...
    def get_meta(self, name: str) -> bytes | None: ...
    def records(self, kind: str) -> dict[bytes, bytes]: ...

    def record(self, kind: str, key: bytes) -> bytes | None: ...

    def records_after(self, kind: str, after: bytes, count: int) -> dict[bytes, bytes]:
        """Return the first `count` records whose keys sort after `after`."""
        ...

    def replicas(self) -> list[ReplicaRow]:
        """Return this node's shard replicas by ascending number, including dropped ones that are not yet purged.

        A purge may take effect shortly after its commit is durable.
        """
        ...

    def shard(self, replica: int) -> Store:
        """Return the separate store of the shard replica with this number, which `ShardRows` writes to."""
        ...


SPARSE_SAMPLE = 256
"""`scan_sparse` returns about one in this many old tombstones. Skipping them takes as long as reading ten rows."""


def is_plain_tombstone(entry: Entry) -> bool:
    """Return whether an entry is a tombstone, and not the placeholder of a key with concurrent versions.

    A placeholder has no value either, but the versions that it stands for may have one.
    """
    return entry.value is None and not entry.is_versioned


def is_in_sparse_scan(entry: Entry, heads: Mapping[Origin, int]) -> bool:
    if not is_plain_tombstone(entry) or entry.seq % SPARSE_SAMPLE == 0:
        return True
    return entry.seq > heads.get(entry.origin, entry.seq)


KEYS_SAMPLED_MAX = 100
"""How many entries are read to check whether a keyspace has keys.

The check is frequent and only advisory, so a sample suffices.
"""


def has_prefix(store: Store, keyspace: int, prefix: bytes) -> bool:
    """Return whether a keyspace has an entry, even a tombstone, whose key begins with `prefix`."""
    first = next(iter(store.full_keys_after((keyspace, prefix))), None)
    return first is not None and first[0] == keyspace and first[1].startswith(prefix)


def holds_keys(store: Store, keyspace: int) -> bool:
    """Return whether any of the first `KEYS_SAMPLED_MAX` entries of a keyspace has a client's value."""
    first = first_present(store, keyspace, 0, KEYS_SAMPLED_MAX)
    return any(entry.value is not None and not entry.is_lease for entry in first)


def first_present(store: Store, keyspace: int, time_ms: int, count: int) -> Iterable[Entry]:
    """Return the first `count` entries that `Store.scan_present` finds, not counting its samples of tombstones."""
    entries = store.scan_present(keyspace, b"", None, time_ms, [])
    return islice((entry for entry in entries if entry.value is not None or entry.is_versioned), count)
