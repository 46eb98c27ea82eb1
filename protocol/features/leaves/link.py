"""The interface between the core and the I/O layer at both ends of a leaf link: inputs, effects and query results.

The I/O layer authenticates the link, and carries the core's payloads in order without reading them. It numbers leaf
links itself, apart from the links between members. A member's queries are methods of `Components.presences`, and a
leaf's are methods of `Components.uplink`, which is None unless `Config.is_leaf` is set.
"""

from enum import StrEnum

import msgspec

from ...access.rights import Level
from ...core.blob_format import BlobRef
from ...core.effects import Notification
from ...inputs import Input
from ...keyspaces.definitions import define
from ...types import LinkId, NodeId
from .messages import Standing

PAYLOAD_BYTES_MAX = 8 * 1024 * 1024
"""The largest message on a leaf link. Most are below 256 KiB, but the rows of one key may have to travel together."""
SUMMARY_BYTES_MAX = 4096
"""The largest status report (summary) of a leaf, which every member stores."""
REFUSED_KEYSPACE = "local/refused"
"""Where a leaf keeps the writes that it may no longer upload, under `KEYSPACE/KEY`."""
REFUSED_ID = define(REFUSED_KEYSPACE).id


class LeafConnected(Input, frozen=True):
    """On a member: a leaf has logged in as `user`, with the client certificate of the key `client`."""

    link: LinkId
    client: NodeId
    user: str
    silence_ms: int = 0  # how long the link may be silent before it is reported as down


class UplinkConnected(Input, frozen=True):
    """On a leaf: a link to `member`, of the cluster with the id `cluster`, is up. It replaces any earlier link."""

    link: LinkId
    member: NodeId
    cluster: bytes = b""


class LeafPayloadReceived(Input, frozen=True, gc=False):
    """The other end of a leaf link has sent a payload."""

    link: LinkId
    payload: bytes


class LeafLinkDrained(Input, frozen=True, gc=False):
    """A payload that was sent with `reports_drain` has been written to the socket, so the leaf link can take more."""

    link: LinkId


class LeafLinkDown(Input, frozen=True):
    """A link has closed. The core ignores all inputs for links that it does not know."""

    link: LinkId


class SetLeafSummary(Input, frozen=True):
    """On a member: store `summary`, the status report of the link's leaf.

    One above `SUMMARY_BYTES_MAX` is ignored.
    """

    link: LinkId
    summary: bytes
    is_urgent: bool = False
    """Whether to store the report at once, instead of batching it with those of other leaves."""


class AskMember(Input, frozen=True):
    """On a leaf: ask the member whether it is up to date. `Uplink.answer_to(number)` then returns the answer.

    Each request must have a higher `number` than the one before.
    """

    number: int


class LeafAsked(Notification, frozen=True):
    """On a member: a leaf asks whether this member is up to date. Query the others, and report with `AnswerLeaf`."""

    link: LinkId


class AnswerLeaf(Input, frozen=True):
    """On a member: the answer to `LeafAsked`, from a query of the other members that began after it."""

    link: LinkId
    standing: Standing


class SendLeafPayload(Notification, frozen=True, gc=False):
    """Queue a payload on a leaf link. The I/O layer must not drop it.

    With `reports_drain`, the core gets `LeafLinkDrained` once it is written, and thus limits what it queues.
    """

    link: LinkId
    payload: bytes
    reports_drain: bool = False


class FetchLeafBlob(Notification, frozen=True):
    """On a member: fetch the blob of a leaf's upload to the key `referrer`, and report `LeafBlobFetched`."""

    link: LinkId
    keyspace: int
    referrer: bytes
    ref: BlobRef


class ChargeLeafChunk(Input, frozen=True):
    """On a member: count the next chunk of a `FetchLeafBlob`, of `size` bytes, against its user's share of the disk.

    `chunks_left` and `bytes_left` include that chunk. Answered by `Done`, or `RequestError` unless all of them fit.
    """

    ref: object
    link: LinkId
    size: int
    chunks_left: int
    bytes_left: int


class LeafBlobFetched(Input, frozen=True):
    """On a member: the leaf has shown that it has the blob, and the member holds it, unless there is a `problem`."""

    link: LinkId
    problem: str


class LeafCloseReason(StrEnum):
    """Why the core closes a leaf link. In each case the leaf dials again with backoff, preferably another member."""

    UNAVAILABLE = "unavailable"  # this member cannot serve the leaf now
    REVOKED = "revoked"  # the user no longer exists
    PROTOCOL = "protocol"  # the other end has sent something invalid


class CloseLeafLink(Notification, frozen=True):
    """Close a leaf link after telling the other end why. No `LeafLinkDown` needs to follow.

    Without a `reason`, the leaf has not been refused, and need not avoid this member.
    """

    link: LinkId
    reason: LeafCloseReason | None
    detail: str


class LeafRange(msgspec.Struct, frozen=True):
    """A keyspace and key prefix that a leaf is granted.

    `is_filled` means that it has downloaded all those keys at least once.
    """

    keyspace: str
    prefix: bytes
    level: Level
    is_filled: bool


class UplinkStatus(msgspec.Struct, frozen=True):
    """A leaf's replication status: its member, its grants, and the writes that it has yet to upload.

    `Uplink.is_uploaded(keyspace, keys)` also tells whether a member holds the current rows of particular keys.
    """

    user: str  # empty until a member has answered for the first time
    member: NodeId | None  # the member that serves this leaf now
    ranges: tuple[LeafRange, ...]
    unreplicated: tuple[str, ...]  # the grants that a leaf cannot hold, as arguments of `user grant`
    waiting_rows: int  # the rows that no member is known to hold, counted up to 10,000
    is_compared: bool  # whether all ranges were compared on this connection, and nothing was missed since
    upload_problem: str = ""  # why the member takes no more rows for now, if it has said so
    refusal: str = ""  # the reason for the most recent move of a write to `REFUSED_KEYSPACE`
    refused_keys: int = 0  # the keys in `REFUSED_KEYSPACE`, counted up to 10,000
    waiting_keys: tuple[tuple[str, bytes, str], ...] = ()  # some that are put off: (keyspace, key, reason)
    damage: str = ""  # why damage on the member may keep a change from this leaf


class KnownLeaf(msgspec.Struct, frozen=True):
    """What any member knows about one leaf, from `Presences.known_leaves`.

    Times are in cluster time, and 0 means never.
    """

    client: NodeId
    user: str
    member: NodeId  # the member that the leaf has contacted last
    is_connected: bool
    last_contact_ms: int  # while the leaf is connected, it has been heard since then
    last_upload_ms: int
    is_current: bool  # whether it is connected, has compared all ranges, and has been sent every change since
    is_cloned: bool  # whether two machines have lately used this identity
    summary: bytes
    is_orphaned: bool = False  # whether its member has stopped without recording the end of the link
