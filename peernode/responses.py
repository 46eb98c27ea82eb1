"""The types of the RPC responses and reports that the daemon builds and clients receive as dicts.

A newer daemon may send additional fields. Times are in milliseconds. Fields ending in `at_ms` or `since_ms` are Unix
timestamps. Clients import this module, so it must depend only on the standard library.
"""

from typing import Literal, NotRequired, TypedDict

MemberState = Literal["alive", "stalled", "suspect", "dead", "left"]
InstanceState = Literal["starting", "passing", "failing", "draining"]

# The cluster


class MemberSummary(TypedDict):
    """What both the member list and the roster say of a member."""

    name: str
    id: str
    address: str
    state: MemberState
    why: str
    """A human-readable reason for `state`."""
    tags: dict[str, str]
    version: str
    self: bool


class Member(MemberSummary):
    """A member of the cluster, as this node sees it."""

    run: int
    """Identifies the member's current run. It increases each time the member starts."""
    since_ms: int
    rtt_ms: float | None
    """The round-trip time to the member, or None if this node has no link to it."""
    roles: list[str]
    reached: bool
    via: str | None
    """The name of the member that relays between this node and the member, or None if none does."""
    behind_nat: bool
    """Whether the member accepts no connections from a member that it has connected to."""
    network: str
    """The profile of the member's link: lan, wan or metered."""
    dead_after_ms: int
    """The longest outage of the member that is not a death, or 0 for the timeouts of a LAN."""
    aliases: list[str]
    """Other addresses of the member, for peers that cannot reach `address`."""
    last_seen_ms: NotRequired[int | None]
    """As in `RosterMember`. It is None too if the member is not on the roster."""


class RosterMember(MemberSummary):
    """A member that is present or expected back, even if the member list has dropped it."""

    present: bool
    """Whether this node or a peer hears the member. For this node itself, it is false while it is cut off."""
    last_seen_ms: int | None
    """The cluster time at which the member was last heard, or None if this node has never heard it."""
    away_ms: int
    """How long the member is known to have been away. Time in which this node was down or cut off does not count."""


class LeafStatus(TypedDict):
    """What a leaf adds to its `Status`. `member` is None while it is cut off."""

    user: str
    member: str | None
    grants: list[str]
    waiting_rows: int


class ServiceInstance(TypedDict):
    """A registered instance of a service. It should receive requests only while its state is `passing`."""

    service: str
    id: str
    """The last part of the instance's key. It differs for each registration."""
    member: str
    address: str
    """An IP address without brackets, or a host name."""
    port: int
    weight: int
    state: InstanceState | Literal["unreachable"]
    """The result of the instance's check. A passing instance is `unreachable` instead if `reachable` is false."""
    reason: str
    """Why the instance is not passing, or empty."""
    reachable: bool
    """Whether `address` leads to the instance from the machine of the node that answers."""


class Clock(TypedDict):
    """How the clock of this machine differs from the cluster's."""

    correction_ms: int
    jump_ms: int
    suspect: bool
    disputed: bool
    """Whether no majority of clocks agrees, as with two nodes that differ. The local clock may be right."""
    offsets_ms: dict[str, int]
    held_back: list[str]
    """Members whose writes a node of version 1.0 defers. Later versions defer none."""


class ConditionsStatus(TypedDict):
    """Who decides conditional requests. `decider` is None until the members have chosen one, and on a leaf."""

    mode: str
    keyspace_modes: dict[str, str]
    """The keyspaces for which `run --conditions` has set another mode."""
    decider: str | None
    backup: str | None
    """The member that takes over if the decider fails."""


class Status(TypedDict):
    """The state of this node."""

    name: str
    id: str
    cluster_id: str
    version: str
    protocol: int
    python: str
    slow_python: bool
    """Whether the daemon's Python interpreter was built without optimizations."""
    state: Literal["alive", "isolated", "leaving"]
    leaf: NotRequired[LeafStatus]
    conditions: NotRequired[ConditionsStatus]
    leave_waits_for: list[str]
    """What the handoff of this node's shard replicas is waiting for, while it runs."""
    address: str
    network: str
    dead_after_ms: int
    """This node's network profile, as in `Member`."""
    members: dict[str, int]
    """The number of members in each state."""
    keys: int
    user_keys: int | None
    """Unlike `keys`, includes `shard_keys` and omits the keyspaces of locks and bridges. None until it is counted."""
    digest: str
    """A hash of the store's content. Nodes with equal content have equal digests."""
    shard_replicas: int
    """The number of complete replicas of shards on this node."""
    shard_keys: int
    """The number of keys in those replicas. `keys` and `digest` do not cover sharded keyspaces."""
    markers: int | None
    """The number of tombstones (of deleted and expired keys), or None if they are still being counted."""
    rolls: int
    """The number of manifests (lists of all entries) sent since startup to members that had missed deletes whose
    tombstones were already purged.
    """
    written_anew: int
    """The number of resurrected keys. A long-absent member wrote them, and they may have been deleted since."""
    collection_rows: bool
    """Whether the cluster has stored a Redis collection as rows."""
    loop_lag_ms: float
    run: int
    uptime_ms: int
    socket: str
    data_dir: str
    links: int
    received_bytes: int
    sent_bytes: int
    clock: Clock
    store: Literal["ok", "full"]
    sync_ms: float
    """The time to make a write durable: the fastest of the last three disk syncs."""
    disk_bytes: int
    """The size of the database. `used_bytes` of it hold data, and the rest is free for future writes."""
    used_bytes: int
    memory_bytes: int | None
    """The resident memory of the daemon, or None if the system does not report it."""
    memory_target_bytes: int
    """The value of `run --memory`, or its default."""
    refused: dict[str, int]
    first_sync: str
    """Why the node has not completed its first sync or formed its cluster, or an empty string if it has."""
    completeness: str
    """The state of the root store: current, behind, damaged, copied or filling."""
    refusing_seeds: dict[str, str]


class Health(TypedDict):
    """The result of a health check, with the reasons if it failed."""

    healthy: bool
    reasons: list[str]
    warnings: NotRequired[list[str]]
    """The findings that end by themselves, as while a blob is arriving. They leave the node healthy."""
    is_awaited: NotRequired[bool]
    """Present if there are warnings and no reasons."""
    may_fail: NotRequired[list[str]]
    """Descriptions of how many of which voters may fail. Present only if the cluster has a witness."""
    member_silent_ms: NotRequired[int]
    """On a connected leaf, how long ago it last heard its member."""


NO_MEMBER = "(none)"
"""The name that `sync.status` shows for the member of a leaf that is not connected."""


class SyncPeer(TypedDict):
    """The replication lag between this node and one peer.

    `behind` counts the writes that only the peer has, and `ahead` the writes that only this node has.
    """

    name: str
    state: MemberState
    behind: int
    ahead: int
    last_sync_ms: int | None
    percent: int | None
    """The progress of the running sync session with the peer, if there is one."""
    compared: NotRequired[bool]
    """False if the lag is unknown, because a relayed, metered or long dead peer has not reported its writes."""
    pending_shards: NotRequired[int]
    """The number of common shards that cannot be compared yet, because they are moving or not connected."""
    pending_blobs: NotRequired[int | None]
    """The number of blobs that the peer has yet to fetch, or None if it did not say. Absent if there are no blobs."""
    bytes_done: NotRequired[int]
    bytes_remaining: NotRequired[int]
    """The progress of what the peer is receiving, if it has reported `pending_blobs`."""


class SyncStatus(TypedDict):
    """Whether all nodes hold the same writes."""

    in_sync: bool
    peers: list[SyncPeer]
    reasons: list[str]
    """Why `in_sync` is false, apart from blobs."""
    pending_blobs: int
    """The number of blobs that this node has yet to fetch."""
    bytes_done: int
    bytes_remaining: int
    """The progress of the blobs and snapshots that this node is receiving."""


class OkToStop(TypedDict):
    """Response to `node.ok_to_stop`. The `warnings` concern what has no redundancy, and do not affect `ok`."""

    ok: bool
    reasons: list[str]
    warnings: list[str]


class MissingData(TypedDict):
    """Data that reads through this node may lack. Without `keyspace`, it concerns the unsharded keyspaces."""

    state: Literal["behind", "unavailable", "rolled_back", "lost"]
    reason: str
    keyspace: NotRequired[str]
    shard: NotRequired[int]


class CaughtUp(TypedDict):
    """Response to `sync.wait`. Reads with the session `token` see what the reachable members had at the call."""

    token: str
    unreachable: list[str]
    missing: list[MissingData]
    has_progress: bool
    leaf_of: NotRequired[str]
    """On a leaf, the user to whose grants all reads are limited."""
    is_answered: NotRequired[bool]
    """On a leaf, whether the member through which it syncs has answered this request."""


class Info(TypedDict):
    """The daemon's version, and the protocol versions and RPC methods that it supports."""

    version: str
    protocol: list[int]
    methods: list[str]
    outage_ms: int
    """The longest outage that the default leases of this node's clients survive, or 0 on a LAN."""
    time_ms: int
    """Cluster time, in Unix milliseconds."""


class CacheStats(TypedDict):
    """The size of this node's local TTL cache, and its counters since startup."""

    entries: int
    entries_max: int
    bytes: int
    bytes_max: int
    hits: int
    misses: int
    hit_rate: float
    evictions: int
    expired: int
    invalidations: int
    invalidated: int
    emptied: int
    subscriptions: int


# Conflicts


class Sibling(TypedDict):
    """One of several conflicting versions of a key, written by the node `origin`.

    `value` is None if the values of all versions together are too large to send.
    """

    value: bytes | None
    version: str
    modified_ms: int
    origin: str
    current: NotRequired[bool]
    """Whether reads return this version."""
    came_back: NotRequired[bool]
    """Whether this version is listed as resurrected, rather than as the loser of a conflict.

    A long-absent member wrote it, and the key may have been deleted in the meantime.
    """


class Undecided(TypedDict):
    """A key with conflicting versions. `siblings` lists them, oldest first."""

    keyspace: str
    key: bytes
    policy: str
    siblings: list[Sibling]


class HistoryRecord(TypedDict):
    """A value that a key had from `since_ms` until `user` replaced or deleted it on `node` at `at_ms`.

    `value` is None if it was too large to keep. `expires_in_ms` is the time for which the record is still kept.
    """

    key: bytes
    value: bytes | None
    size: int
    version: str
    since_ms: int
    at_ms: int
    change: Literal["replaced", "deleted"]
    user: str
    node: str
    expires_in_ms: int
    ttl_ms: int | None
    """What would be left of the value's own TTL."""


class KeptBack(TypedDict):
    """A key that `recover` has left alone, and the reason."""

    key: bytes
    why: str


class Recovery(TypedDict):
    """The result of a `recover` that began at `at_ms`. The keys in `skipped` were spared on request."""

    recovered: list[HistoryRecord]
    skipped: list[KeptBack]
    failed: list[KeptBack]
    at_ms: int
    next: bytes | None


class RetentionRule(TypedDict):
    """For how long the replaced values under a prefix are kept."""

    prefix: bytes
    keep_ms: int


class Conflicts(TypedDict):
    """One page of keys with conflicts. `next` is the cursor of the next page, or None after the last."""

    items: list[Undecided]
    next: bytes | None


# Keyspaces and transactions


class Voter(TypedDict):
    """A member that votes on commits in a coordinated keyspace.

    If `has_store` is false, the member has lost its data and cannot vote.
    """

    name: str
    id: str
    state: MemberState | None
    has_store: bool


class Forced(TypedDict):
    """A record of a voter change forced without a majority: when, by which node, and the lost voters."""

    at_ms: int
    by: str
    lost: list[str]


PlacementState = Literal["ok", "moving", "degraded", "unavailable"]


class ShardPlacement(TypedDict):
    """The members that should hold one shard and those that do, by name."""

    shard: int
    slots: list[int]
    """The first and the last hash slot of the shard."""
    state: PlacementState
    primary: str | None
    assigned: list[str]
    ready: list[str]
    """The reachable members that have a complete replica."""
    filling: list[str]
    """The reachable members that are receiving a copy."""
    behind: NotRequired[list[str]]
    """The assigned members in `ready` whose replicas are not current."""
    disconnected: NotRequired[list[str]]
    """The members in `ready` that cannot reach each other."""
    last_holders: NotRequired[list[str]]
    """For an unavailable shard, the members that had a complete replica when they were forgotten."""


class KeyLocation(ShardPlacement):
    """A key's hash slot, and the placement of the shard that contains it."""

    slot: int


class PlacementMember(TypedDict):
    """One member's part in a sharded keyspace. `ready`, `assigned` and `primary` are numbers of shards."""

    name: str
    id: str
    zone: str | None
    weight: float
    state: MemberState
    eligible: bool
    ready: int
    assigned: int
    primary: int


class KeyspacePlacement(TypedDict):
    """The parameters of a sharded keyspace, and where its shards are."""

    shards: int
    replicas: int
    on: list[str]
    """The tag rules that a member must match to hold replicas, such as "zone=a,b"."""
    state: PlacementState
    """The state of the worst shard."""
    map: list[ShardPlacement]
    members: list[PlacementMember]
    forced: list[int]
    """The shards that were ever restarted by force, and so may have lost keys."""


class DeletesKept(TypedDict):
    """A keyspace remembers its newest `count` deletes, and all that are younger than `age_ms`."""

    count: int
    age_ms: int


class Keyspace(TypedDict):
    """A keyspace's definition, including its conflict policy and voters."""

    name: str
    id: str
    policy: str
    voters: list[Voter]
    primary: str | None
    """The node that takes the writes, if the policy is "primary"."""
    picked: bool
    """Whether the voters were chosen automatically. Such voters change as members join and leave."""
    epoch: int | None
    forced: Forced | None
    defined: bool
    conflict: bool
    """Whether the name is unusable because it was created several times with different definitions."""
    made_ms: int | None
    made_by: str | None
    keys: int | None
    """If `conflict` is set, the number of this keyspace's keys on this node, capped at 1000."""
    placement: KeyspacePlacement | None
    """Where the shards are, or None if the keyspace is not sharded."""
    half_synced: bool
    """Whether an unfinished sync has changed the keyspace on this node."""
    deletes_kept: NotRequired[DeletesKept]
    """Only in results of `keyspace`, for the policies "fww" and "manual"."""
    unconfirmed: NotRequired[list[str]]
    """The members not known to have the definition of a sharded keyspace. Only in results of `create_keyspace`."""
    created: NotRequired[bool]
    """Whether the call created the keyspace. Only in results of `create_keyspace`."""
    dropped: NotRequired[list[str]]
    """The ids of the dropped keyspaces that had the same name. Only in results of `keep_keyspace`."""


class Primary(TypedDict):
    """The primary (single writer) of the keyspace `name`. `primary` is None if there is none yet."""

    name: str
    primary: str | None
    id: str | None
    state: MemberState | None
    fence: str | None
    """The fencing token. It increases whenever another node takes over or the primary restarts."""
    since_ms: int | None
    lag_ms: int | None
    """An upper bound on the staleness of the responding node's replica."""


class Key(TypedDict):
    """A key in a keyspace."""

    keyspace: str
    key: bytes


class Seen(Key):
    """The actual state of a key that failed a transaction's check: its `version`, or `absent`."""

    version: NotRequired[str]
    absent: NotRequired[bool]


class Participant(TypedDict):
    """The state of a transaction as reported by one voter of one keyspace."""

    keyspace: str
    name: str
    state: str


class TransactionStatus(TypedDict):
    """A transaction's state according to the reachable members. `keys` are the keys it has locked."""

    txid: str
    state: Literal["in doubt", "committed", "aborted"]
    coordinator: str
    age_ms: int
    keyspaces: list[str]
    keys: list[Key]
    participants: list[Participant]
    why: str


class Committed(TypedDict):
    """A committed transaction, with the `versions` of its writes in their order."""

    txid: str
    versions: list[str]
    token: str


# Diagnostic reports


class FindingKind(TypedDict):
    """What a finding is about. Nodes that report the same problem use the same `check` and `about`."""

    check: str
    about: str
    summary: str | None
    """What a user who may not read all keys sees instead, or None if the finding is public."""
    bridge: NotRequired[str]
    """The command of the bridge that has the problem, such as `files /etc/nginx`."""
    is_awaited: NotRequired[bool]
    """Whether the finding ends by itself, and so is no problem of a site.

    A command has yet to connect to a member that has just started, or a blob is arriving.
    """


class NodeFinding(FindingKind):
    """A problem or warning found by a health check. `mend` is the suggested remedy."""

    text: str
    mend: str
    level: Literal["problem", "warning"]


DialFailureKind = Literal["handshake_timeout", "handshake_failed", "other"]
"""Why a probe failed. The first two mean that the connection was accepted, and the handshake did not end."""


class ProbeReport(TypedDict):
    """The results of one node's diagnostic probes, for `peernode doctor`.

    `dials` maps each member id to the error from dialing that member, or to "" on success. `is_here` is true if the
    node's advertised address belongs to its own machine.
    """

    concerns: list[NodeFinding]
    dials: dict[str, str]
    is_here: bool
    hosts: list[str]
    """The network addresses of the node's machine."""
    relays: dict[str, list[str]]
    """For the id of each member that the node reaches through a relay, the ids of all possible relays."""
    no_relay: bool
    """Whether the node was started with `--no-relay`."""
    dial_failures: dict[str, DialFailureKind]
    """The kind of each error in `dials`."""
    aliases: dict[str, str]
    """By member id, the address at which a member has answered, if it did not answer at its advertised one."""


class StoreCopy(TypedDict):
    """Response to `store.copy`: two paths on the node's machine, and the settings that no file records."""

    data_dir: bytes
    database: bytes
    address: str
    requires_user: bool


class StoreInfo(TypedDict):
    """Response to `store.info`: what a backup needs. The fields without `has_` are also in `Status`."""

    name: str
    cluster_id: str
    keys: int
    disk_bytes: int
    collection_rows: bool
    has_blobs: bool
    has_users: bool
    clock: Clock
