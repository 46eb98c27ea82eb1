"""Effects, the actions that the core requests from the runtime, and the rows that the core stores.

An effect that only one component emits is defined with that component. The runtime must perform effects in order,
and may drop or delay only `Send`. The rows of one `Stage` are stored atomically.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from enum import StrEnum

import msgspec

from ..errors import CloseReason, Outcome
from ..expiry_encoding import Lifetime
from ..types import CommitNumber, LinkId, NodeId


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


class Effect(msgspec.Struct, frozen=True):
    """Base class of the actions that the core returns for the runtime to perform."""


class Stage(Effect, frozen=True):
    """Store `rows` durably in one transaction, then report `Durable(number)` or `PersistFailed`.

    `Runtime` performs this effect with `ThreadCommitter.submit`.

    Stages are committed in numerical order. If one fails, all later ones fail too, because they were computed from
    rows that do not exist.

    `more_follows` means that no client is waiting for this commit and similar ones are coming, so the store may
    wait briefly to batch them.
    """

    commit_number: CommitNumber
    rows: tuple[StoreRow, ...]
    more_follows: bool = False


class Send(Effect, frozen=True):
    """Queue a frame on some links. A full link may drop a bulk frame, because anti-entropy repairs the loss."""

    links: tuple[LinkId, ...]
    frame: bytes
    bulk: bool = False


class Dial(Effect, frozen=True):
    """Connect to `address`, and report `LinkUp`, `Probed` or `DialFailed`. If `node` is None, accept any member.

    A connection that is not made within `timeout_s` counts as UNREACHABLE. A probe only checks that the node
    responds, within another `timeout_s`, and then disconnects.
    """

    address: str
    node: NodeId | None
    timeout_s: float
    probe: bool = False


class DialOutcome(StrEnum):
    """Why a dial did not lead to a link."""

    REFUSED = "refused"  # no process listens at the address
    UNREACHABLE = "unreachable"  # no response, or no route
    STALLED = "stalled"  # connected, followed by silence or a reset
    UNEXPECTED_PEER = "stranger"  # a different member or service is at the address
    FAULT = "fault"  # a node is at the address, but rejects us
    SELF = "self"  # the address is our own


class Disconnect(Effect, frozen=True):
    """Send the reason to the peer and close the link. No `LinkDown` follows.

    `final_frame`, if any, is sent first. `proof` is the signed evidence for the reason `cloned` (see `Close`).
    """

    link: LinkId
    reason: CloseReason
    detail: str
    final_frame: bytes = b""
    proof: bytes = b""


class Reply(Effect, frozen=True):
    """Respond to the local client request that `ref` identifies."""

    ref: object
    outcome: Outcome


class MemberChanged(Effect, frozen=True):
    """A member is new, or its state has changed."""

    node: NodeId
    name: str
    state: str
    reason: str


class Synced(Effect, frozen=True):
    """A sync session has completed: this node holds everything that `node` held when the session began.

    `is_source_complete` is false if that member awaited its own first sync.
    """

    node: NodeId
    rows: int
    is_source_complete: bool = True


class EntriesFetched(Effect, frozen=True):
    """A sync session with `peer` has delivered these entries, which are now staged."""

    peer: NodeId
    entries: tuple[Entry, ...]


class EntrySuperseded(Effect, frozen=True, gc=False):
    """An incoming entry lost under last-write-wins against `winner`, the local entry of its key."""

    entry: Entry
    winner: Entry


class StoreAltered(Effect, frozen=True):
    """A scrub found that the store's content differs from the data that this node wrote.

    `keys` is the number of keys found minus the number expected. `is_only_replica` means that the store is a shard
    replica that no other member could repair.
    """

    keys: int
    is_only_replica: bool = False


class Invalidated(Effect, frozen=True, gc=False):
    """Another node has invalidated the cached value of a key, or of all keys that match a glob."""

    node: NodeId
    subject: bytes
    is_glob: bool


class NewChanges(Effect, frozen=True, gc=False):
    """Wake the watchers, because keys have changed or expired."""


class NewEvents(Effect, frozen=True, gc=False):
    """Wake the subscribers, because the replay buffer has new events."""


class EmitLog(Effect, frozen=True):
    """A structured line for the daemon's log: a stable event name, and fields."""

    event: str
    fields: tuple[tuple[str, str], ...]


class Shutdown(Effect, frozen=True):
    """The process may exit: peers have acknowledged its graceful leave, or the wait has timed out."""


class Restart(Effect, frozen=True):
    """Restart this process with a higher run id, because peers know a later run of this node than the current one."""


class Halt(Effect, frozen=True):
    """Stop this process, because it is not safe to continue. `message` explains why to the operator."""

    message: str
    reason: CloseReason
