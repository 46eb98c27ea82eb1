"""What a daemon answers, as programs get it.

Entries are tuples with names. All else is a dict, of which these classes name the fields, for editors and type
checkers: a later version may send more of them. Times are milliseconds; those that end in `at_ms` or `since_ms` count
from 1970.
"""

from typing import Any, Literal, NamedTuple, NotRequired, TypedDict

MemberState = Literal["alive", "stalled", "suspect", "dead", "left"]


class Item(NamedTuple):
    """A key that exists, with its value.

    `origin` is the name of the node that wrote it, `expires_in_ms` is None when it never expires, and 0 when it lives
    as long as that node. Listings (`scan`, `get_many`, `snapshot`) leave out `modified_ms` and `origin`. `scan` has
    None as `value` where several versions of a key wait for a decision, in a `manual` keyspace.
    """

    key: bytes
    value: bytes
    version: str
    modified_ms: int | None = None
    origin: str | None = None
    expires_in_ms: int | None = None
    lag_ms: int | None = None
    """In a keyspace with a primary: all that was written so long ago, or longer, is in this answer."""


class NearStats(NamedTuple):
    """What `near` of `connect_sync` has done for a client in this process.

    `hits` were answered from memory and `misses` by the daemon; `old` values were returned where it did not answer.
    """

    hits: int = 0
    misses: int = 0
    old: int = 0
    entries: int = 0
    bytes: int = 0
    bytes_max: int = 0


class Cached(NamedTuple):
    """An entry of the daemon's local cache."""

    value: bytes
    expires_in_ms: int


Place = tuple[str, int, int]
"""(origin, run, seq): all events that the node `origin` published in that run of it, up to number `seq`."""


class Event(NamedTuple):
    """An event that was published on the node `origin`; `seq` counts the events of one `run` of that node.

    `lost` is how many events were lost just before this one, because this program read too slowly or no node had them
    any more.
    """

    topic: str
    data: bytes
    origin: str
    run: int
    seq: int
    lost: int = 0
    request: str | None = None
    """Set when the event is a request that this subscription has to answer: pass the event to `reply`."""


class Change(NamedTuple):
    """A change of a key that is watched. `value` is that of a "put".

    "resync" means that the history is gone: forget what you know, everything that is there follows.

    A later watch with this `token` as `resume` goes on behind this change, on any node. Some changes may then come
    again, as those that were stored together share a token.
    """

    type: Literal["put", "delete", "expire", "resync"]
    key: bytes
    value: bytes | None
    version: str | None
    token: str


class Reply(NamedTuple):
    """One answer to a request, from a program on the node `origin`: its `data`, or the `error` that it met."""

    origin: str
    data: bytes | None = None
    error: str | None = None


class Notice(NamedTuple):
    """What a daemon sends because of a subscription to changes of members, or to stale cache keys."""

    method: str
    params: dict[str, Any]


# The cluster


class Member(TypedDict):
    """A member of the cluster, as this node sees it."""

    name: str
    id: str
    address: str
    state: MemberState
    why: str
    """What the state rests on, in words."""
    run: int
    """How often it was started."""
    since_ms: int
    rtt_ms: float | None
    """None: this node has no link to it."""
    tags: dict[str, str]
    roles: list[str]
    version: str
    reached: bool
    self: bool


class Clock(TypedDict):
    """How the clock of this machine differs from the cluster's."""

    correction_ms: int
    jump_ms: int
    suspect: bool
    disputed: bool
    """No majority of the clocks agrees, as where two differ: this one may be right."""
    offsets_ms: dict[str, int]
    held_back: list[str]
    """Members whose writes wait here, as they come from the future."""


class Status(TypedDict):
    """The state of this node."""

    name: str
    id: str
    cluster_id: str
    version: str
    protocol: int
    python: str
    slow_python: bool
    """Whether that was built without optimizations."""
    state: Literal["alive", "isolated", "leaving"]
    address: str
    members: dict[str, int]
    """How many there are in each state."""
    keys: int
    digest: str
    """The same on two nodes that hold the same."""
    markers: int | None
    """Deleted and expired keys that are still known here; None: they have not been counted since the start."""
    rolls: int
    """How often, since its start, it has brought a member up to date that lacked markers which are gone."""
    written_anew: int
    """Keys that such members had written, and that may have been deleted in between."""
    collection_rows: NotRequired[bool]
    """Whether the cluster has stored a Redis collection as rows, after which it refuses nodes older than 0.3."""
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
    """How long the disk takes to make a write durable: the quickest of the last three."""
    disk_bytes: int
    """The size of the database; `used_bytes` of it hold something, the rest is taken for what comes."""
    used_bytes: int
    refused: dict[str, int]
    refusing_seeds: dict[str, str]


class Health(TypedDict):
    """Whether all is well, and if not, why."""

    healthy: bool
    reasons: list[str]
    may_fail: NotRequired[list[str]]
    """Where there is a witness: how many of which voters."""


class SyncPeer(TypedDict):
    """How many writes this node lacks that another one has (`behind`), and the other way round (`ahead`)."""

    name: str
    state: MemberState
    behind: int
    ahead: int
    last_sync_ms: int | None
    percent: int | None
    """How far a session has come that runs now."""


class SyncStatus(TypedDict):
    """Whether all nodes hold the same writes."""

    in_sync: bool
    peers: list[SyncPeer]


class Info(TypedDict):
    """What the daemon speaks."""

    version: str
    protocol: list[int]
    methods: list[str]


class CacheStats(TypedDict):
    """The local cache of this node, in numbers since its start."""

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
    """One of several versions of a key, written by the node `origin`.

    `value` is None where all of them together would be too large to send.
    """

    value: bytes | None
    version: str
    modified_ms: int
    origin: str
    current: NotRequired[bool]
    """Whether reads show this one."""
    came_back: NotRequired[bool]
    """It has not lost: a member that was away for long had written it, and it may have been deleted in between."""


class Undecided(TypedDict):
    """A key of which several versions are there, the earliest first."""

    keyspace: str
    key: bytes
    policy: str
    siblings: list[Sibling]


class Conflicts(TypedDict):
    """Some of those keys; `next` is where to go on."""

    items: list[Undecided]
    next: bytes | None


# Keyspaces and transactions


class Voter(TypedDict):
    """A member that decides in a coordinated keyspace. Without `has_store` it has lost its disk, and cannot vote."""

    name: str
    id: str
    state: MemberState | None
    has_store: bool


class Forced(TypedDict):
    """Who replaced the voters without a majority of them, when, and which ones were lost."""

    at_ms: int
    by: str
    lost: list[str]


class Keyspace(TypedDict):
    """A keyspace, and who decides in it."""

    name: str
    id: str
    policy: str
    voters: list[Voter]
    primary: str | None
    """The node that takes the writes, if the policy is "primary"."""
    picked: bool
    """Whether nobody has named the voters: then they change as members come and go."""
    epoch: int | None
    forced: Forced | None
    defined: bool
    conflict: bool
    """Whether the name is refused, as it was created several times, differently."""
    made_ms: int | None
    made_by: str | None
    keys: int | None
    """With `conflict`: how many this node holds; it counts to 1000."""
    created: NotRequired[bool]
    """Only `create_keyspace` says this."""
    dropped: NotRequired[list[str]]
    """Only `keep_keyspace` says this: the ids of the others."""


class Primary(TypedDict):
    """The node that takes the writes of a keyspace; None where there is none yet."""

    name: str
    primary: str | None
    id: str | None
    state: MemberState | None
    fence: str | None
    """It rises whenever another node takes over, or the same one starts again."""
    since_ms: int | None
    lag_ms: int | None
    """How old the copy of the node that was asked may be."""


class Key(TypedDict):
    """A key in a keyspace."""

    keyspace: str
    key: bytes


class Seen(Key):
    """What a transaction found instead of what it expected: another `version`, or that the key is `absent`."""

    version: NotRequired[str]
    absent: NotRequired[bool]


class Participant(TypedDict):
    """What a voter has said about a transaction in one keyspace."""

    keyspace: str
    name: str
    state: str


class TransactionStatus(TypedDict):
    """A transaction, as the members know it that answer now. `keys` are those that it has locked."""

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
