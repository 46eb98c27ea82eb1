"""Inputs to the core: notifications from the runtime, and client requests about keys and keyspaces.

All other inputs are defined with the component that handles them. A request is answered by an outcome (see
outcomes.py). Its `ref` is an opaque handle that the node copies into the `Reply`.
"""

from collections.abc import Sequence
from typing import Literal

import msgspec

from .collections.layout import CollectionKind
from .core.disk import DiskState
from .core.effects import DialOutcome
from .errors import CloseReason, RequestError
from .keyspaces.placement import Placement, ShardId
from .types import CommitNumber, LinkId, NodeId
from .wire.fields import Head
from .wire.hello import EstablishedLink

ACKS_WAIT_MS = 4000
"""How long a request waits for other members by default: slightly less than a client's timeout."""

STATUS_WAIT_MS = 1000
"""How long to wait for members to report a transaction's status. A slower member is busy or down."""


class Input(msgspec.Struct, frozen=True):
    """Base class of everything that the core handles: client requests and notifications from the runtime."""


class Start(Input, frozen=True):
    """The listener is open, so the node may start dialing. `seeds` are host:port addresses.

    `known_peers` holds the member addresses last saved from `NodeQueries.known_peers`. They are kept outside the
    store, and so reveal whether the store has lost state. If none were saved, it is None, and `has_lost_store` at
    least indicates that this node was a member before and has lost its member list.

    `is_from_secret` means that the node issued its own certificates, so its cluster may not exist yet.
    """

    seeds: tuple[str, ...] = ()
    has_lost_store: bool = False
    known_peers: tuple[str, ...] | None = None
    is_from_secret: bool = False


class Tick(Input, frozen=True, gc=False):
    """The timer for `Node.deadline_s` has fired."""


class Woke(Input, frozen=True):
    """The machine was suspended for `slept_s`, which monotonic time includes."""

    slept_s: float


class LinkUp(Input, frozen=True):
    """A handshake is complete. `dialled` is the address that this node dialed, or None for an inbound link."""

    link: LinkId
    established: EstablishedLink
    dialled: str | None
    seed: bool = False  # the dial was to an address, not to a known member
    credential: tuple[bytes, ...] = ()  # the certificates that the peer presented


class FrameDropped(Input, frozen=True):
    """A bulk frame did not fit into the send queue of a link."""

    link: LinkId


class LinkDown(Input, frozen=True):
    """A link closed without this node closing it. `reason` and `proof` are set if the peer sent them."""

    link: LinkId
    detail: str
    reason: CloseReason | None = None
    proof: bytes = b""


class Probed(Input, frozen=True):
    """A probe succeeded: `node` is running at `address`. `may_be_proxied` is as in `EstablishedLink`."""

    address: str
    node: NodeId
    run: int
    may_be_proxied: bool = False


class DialFailed(Input, frozen=True):
    """A `Dial` effect led to neither a link nor a successful probe."""

    address: str
    node: NodeId | None
    outcome: DialOutcome
    detail: str
    probe: bool = False


class Received(Input, frozen=True):
    """Messages that arrived on a link, in order, as encoded envelopes. `LinkManager.on_received` handles them.

    `envelopes` is empty if only a part of a message has arrived.
    """

    link: LinkId
    envelopes: tuple[bytes, ...]


class Durable(Input, frozen=True, gc=False):
    """All commits up to `commit_number` are durable.

    `Node._on_durable` releases the responses, and `EntryPusher.on_durable` sends the new entries to the peers.
    """

    commit_number: CommitNumber
    sync_s: float = 0.0
    """The duration of the fastest of the recent disk syncs."""


class PersistFailed(Input, frozen=True):
    """The disk is full. All staged commits that were not yet durable are lost."""

    reason: str


class DiskChecked(Input, frozen=True):
    """Reports the present state of the node's disk."""

    state: DiskState


class AddressChanged(Input, frozen=True):
    """The host:port at which peers reach this node has changed."""

    address: str


class ShardInput(Input, frozen=True, gc=False):
    """Runs a request, such as `Put`, on this node's replica of a shard. It gets `NOT_HERE` unless that is ready."""

    shard: ShardId
    request: Input


class Put(Input, frozen=True, gc=False):
    """Write a key. Answered by `Written` or `RequestError`. Conditions are checked only on this node.

    `KeyWriter.write` handles this input.

    The response waits until `acks` other members hold the write durably, and is an error after `acks_wait_ms`.
    `request_id` is an idempotency key: a repeated request gets the first response and is not executed again.
    """

    ref: object
    keyspace: str
    key: bytes
    value: bytes
    ttl_ms: int | None = None
    if_version: str | None = None
    if_absent: bool = False
    acks: int = 0
    acks_wait_ms: int = ACKS_WAIT_MS
    request_id: bytes | None = None
    in_memory: bool = False
    """Whether to respond before the write is durable, so that a power failure may lose it."""
    while_alive: bool = False
    """Whether the key is ephemeral: it exists only until this node stops or restarts."""
    silence_s: int = 0
    """An ephemeral key is also hidden on nodes to which its node has been silent this long. 0 disables this."""
    context: str | None = None
    """In a `manual` keyspace, the causal context from a read. The write replaces only the siblings in it."""
    owner: object = None
    """With `while_alive`, the client that owns the key.

    An `OwnerDisconnected` for that client deletes the key, unless the key has been overwritten.
    """


class OwnerDisconnected(Input, frozen=True):
    """The client `ref`, which owned ephemeral keys, has disconnected. There is no response."""

    ref: object


class Touch(Input, frozen=True):
    """Reset a key's TTL to `ttl_ms` from now. Answered by `Written`, `KeyAbsent` or `RequestError`."""

    ref: object
    keyspace: str
    key: bytes
    ttl_ms: int


class WriteKeys(Input, frozen=True):
    """Write keys of an lww keyspace unconditionally and in order. Answered by `Written` or `RequestError`.

    The frontends combine the writes of many clients into one such batch, which `KeyWriter.write_keys` accepts or
    rejects as a whole. The three sequences have the same length, which is at least 1, and a key may occur repeatedly.
    A value of None deletes its key. An expiry is in cluster time, or 0 for none.
    """

    ref: object
    keyspace: str
    keys: Sequence[bytes]
    values: Sequence[bytes | None]
    expiries_ms: Sequence[int]

    @staticmethod
    def single(ref: object, keyspace: str, key: bytes, value: bytes | None, expires_ms: int = 0) -> WriteKeys:
        """Return a batch of one write."""
        return WriteKeys(ref, keyspace, (key,), (value,), (expires_ms,))


class SetExpiry(Input, frozen=True, gc=False):
    """Change the expiry of an lww key that the caller has just read with `StoreQueries.latest`.

    Answered by `Written`, `KeyAbsent` or `RequestError`. `expires_ms` is in cluster time, or 0 for none. The value
    keeps its timestamp, so the request cannot undo a concurrent write.
    """

    ref: object
    keyspace: str
    key: bytes
    expires_ms: int
    floor: int = 0
    """A value that ranks at or below this timestamp is written again instead (see `View.floor`)."""


class WriteMembers(Input, frozen=True):
    """Add, change or remove members of a collection in an lww keyspace. Answered by `Done` or `RequestError`.

    Each change is (name, value, expires_ms), and a value of None removes the member. `replace` deletes the key
    first. A `deadline_ms` other than 0 also sets the key's TTL. Without changes, the request only repairs the key's
    entry. With `is_refresh`, existing members keep their values and timestamps and get only the new `expires_ms`,
    and other members are skipped. With `counts_new`, the answer is a `CountResult` of the members that did not exist,
    so a corrupt member is an error instead of being overwritten.
    """

    ref: object
    keyspace: str
    key: bytes
    kind: CollectionKind
    changes: tuple[tuple[bytes, bytes | None, int], ...]
    replace: bool = False
    deadline_ms: int = 0
    is_refresh: bool = False
    counts_new: bool = False
    view_floor: int = 0
    """A new expiry ranks above this timestamp, even if the members are older (see `View.floor`)."""


class ExpireCollection(Input, frozen=True):
    """Set a collection's expiry in cluster time, or remove it with 0. Answered by `Done` or `RequestError`."""

    ref: object
    keyspace: str
    key: bytes
    deadline_ms: int
    view_floor: int = 0
    """As in `WriteMembers`."""


class Resolve(Input, frozen=True):
    """Resolve a key's siblings (concurrent values) in favor of the version `take`, or of a new `value`.

    Answered by `Written` or `RequestError`. With `context`, only the siblings that it names are resolved.
    """

    ref: object
    keyspace: str
    key: bytes
    take: str | None = None
    value: bytes | None = None
    context: str | None = None


class Increment(Input, frozen=True):
    """Add to a counter. Answered by `CountResult` or `RequestError`. A repeated request adds again.

    `ttl_ms` sets a TTL only if the counter has none. With `existing_below`, the answer is `KeyAbsent` unless the
    key is a live counter, and its old value, `by` and its new value are all below that in magnitude.
    """

    ref: object
    keyspace: str
    key: bytes
    by: int = 1
    ttl_ms: int | None = None
    existing_below: int = 0
    floor: int = 0
    """A new counter must rank above this timestamp (see `View.floor`)."""


class PutMany(Input, frozen=True):
    """Write several (key, value, ttl_ms) in one commit. Answered by `Written` or `RequestError`.

    With `if_absent`, nothing is written if any of the keys exists on this node. `contexts` pairs keys with their
    causal context, as in `Put.context`.
    """

    ref: object
    keyspace: str
    items: tuple[tuple[bytes, bytes, int | None], ...]
    acks: int = 0
    acks_wait_ms: int = ACKS_WAIT_MS
    request_id: bytes | None = None
    if_absent: bool = False
    contexts: tuple[tuple[bytes, str], ...] = ()


class Delete(Input, frozen=True):
    """Delete a key. Answered by `Written`, `KeyAbsent` or `RequestError`."""

    ref: object
    keyspace: str
    key: bytes
    if_version: str | None = None
    acks: int = 0
    acks_wait_ms: int = ACKS_WAIT_MS
    request_id: bytes | None = None


class Expect(msgspec.Struct, frozen=True):
    """A precondition of a transaction on one key of a coordinated keyspace."""

    keyspace: str
    key: bytes
    kind: Literal["version", "value", "absent", "present"]
    version: str = ""
    value: bytes = b""


class Assign(msgspec.Struct, frozen=True):
    """A transaction's write to one key. A `value` of None deletes the key."""

    keyspace: str
    key: bytes
    value: bytes | None


class Transact(Input, frozen=True):
    """Run a transaction in coordinated keyspaces: apply all writes if all checks hold, and otherwise none.

    Answered by an outcome from commit/request_types.py, or by `RequestError`. `error` is set if the transaction
    is already known to be impossible.
    """

    ref: object
    checks: tuple[Expect, ...]
    writes: tuple[Assign, ...]
    timeout_ms: int = ACKS_WAIT_MS
    request_id: bytes | None = None
    error: RequestError | None = None
    guards: tuple[Expect, ...] = ()
    """Checks that this node has added. They may differ between the attempts of one `request_id`."""


class QuorumRead(Input, frozen=True):
    """Read these (keyspace, key) pairs from a quorum of voters, as of a single point in time.

    Answered by `ReadSnapshot` or `RequestError`.
    """

    ref: object
    full_keys: tuple[tuple[str, bytes], ...]
    timeout_ms: int = ACKS_WAIT_MS


class ReadRepair(Input, frozen=True):
    """Store values that a quorum read returned, wherever the local replica is older.

    Each is (keyspace, key, timestamp, value). Answered by `Done` or `RequestError`.
    """

    ref: object
    values: tuple[tuple[int, bytes, int, bytes | None], ...]


class QueryTxnStatus(Input, frozen=True):
    """Query linked members for the status of a transaction, or of all in-doubt ones if `txid` is None.

    Answered by `TxnStatusResult`.
    """

    ref: object
    txid: str | None
    timeout_ms: int = STATUS_WAIT_MS


class CreateKeyspace(Input, frozen=True):
    """Create a keyspace. Answered by `KeyspaceCreated` or `RequestError`.

    `voters` lists members by name or id. If it is empty, any voters are chosen automatically.
    A `placement` makes the keyspace sharded.
    """

    ref: object
    name: str
    policy: str
    voters: tuple[str, ...] = ()
    placement: Placement | None = None


class SetVoters(Input, frozen=True):
    """Replace the voters of a coordinated keyspace with these members, given by name or id.

    Answered by `VotersChanged`, `RequestError` or an outcome of `Transact`. `force` asserts that a majority of the
    current voters is permanently lost. `is_automatic` means that no operator chose the new voters, so they may be
    replaced automatically.
    """

    ref: object
    name: str
    voters: tuple[str, ...]
    force: bool = False
    timeout_ms: int = ACKS_WAIT_MS
    is_automatic: bool = False


class SetPrimary(Input, frozen=True):
    """Make a member, given by name or id, the primary of a keyspace.

    Answered like `Transact`, or by `Done` if the member is already the primary.
    """

    ref: object
    name: str
    node: str
    timeout_ms: int


class ReadFresh(Input, frozen=True):
    """Read a key of a keyspace that has a primary, with a staleness of at most `max_lag_ms`.

    If the local replica may be staler, the key is read from another node.
    Answered by `BoundedSnapshot` or `RequestError`.
    """

    ref: object
    keyspace: str
    key: bytes
    max_lag_ms: int
    timeout_ms: int


class MeasureLag(Input, frozen=True):
    """Bring the staleness bound of a keyspace with a primary up to date. Answered by `Done`, also if that failed."""

    ref: object
    keyspace: int


class Vouch(Input, frozen=True):
    """The operator confirms that this node's data directory was only moved, and has lost no data.

    Answered by `Done` or `RequestError`.
    """

    ref: object


class DropKeyspace(Input, frozen=True):
    """Drop a keyspace. Answered by `KeyspaceDropped` or `RequestError`.

    Its keys stay in the store, and reappear if the keyspace is created again. With `purge`, the keyspace must be
    sharded and may have been dropped before, and its replicas are erased permanently.
    """

    ref: object
    name: str
    id: int
    purge: bool = False


class KeepKeyspace(Input, frozen=True):
    """Keep the keyspace `id` and drop all others with its name. Answered by `KeyspaceKept` or `RequestError`."""

    ref: object
    name: str
    id: int


class SkipFirstSync(Input, frozen=True):
    """Continue with local data only, because no peer is left to provide the first sync. Answered by `Done`."""

    ref: object


class WaitUntilWritable(Input, frozen=True):
    """Wait until this node stops delaying writes after its start. Answered by `Done`."""

    ref: object


class Barrier(Input, frozen=True):
    """Wait until all currently staged rows are durable or have failed. Always answered by `BarrierPassed`."""

    ref: object


class WaitUntilDurable(Input, frozen=True, gc=False):
    """Wait until all currently staged rows are durable. Answered by `Done`, or `RequestError` if a commit fails."""

    ref: object


class WaitForReplicas(Input, frozen=True):
    """Wait until `acks` other members hold all of this node's writes, or until `wait_ms` has passed.

    Answered in both cases by `CountResult`, with the number of members that hold them.
    """

    ref: object
    acks: int
    wait_ms: int
    decided: Head | None = None
    """The last write that the decider has made for the client. The members must hold that too."""


class WaitForHeads(Input, frozen=True):
    """Wait until all entries up to the version vector `heads` are durable on this node.

    Answered by `Done`, or by `RequestError` after `ACKS_WAIT_MS`. With `for_write`, the entries need only be
    staged, because a later write is stored after them or not at all. Keyspace definitions must still be durable.
    """

    ref: object
    heads: tuple[Head, ...]
    for_write: bool = False
