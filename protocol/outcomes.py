"""The results of local requests, as carried by a `Reply`. Each request type documents its possible outcomes.

Errors are always a `RequestError` (errors.py). The outcomes of transactions are in commit/request_types.py.
"""

from enum import Enum

import msgspec

from .core.rows import Entry
from .errors import Outcome
from .identity.tickets import JoinGranted, Ticket
from .keyspaces.definitions import KeyspaceDefinition
from .types import NodeId


class Written(Outcome, frozen=True):
    """The write is durable on this node, and on as many other members as requested.

    `entries` has one entry per key, in request order.
    """

    entries: tuple[Entry, ...]

    @property
    def entry(self) -> Entry:
        return self.entries[0]


class CountResult(Outcome, frozen=True):
    """A counter's new value as this node sees it, a number of new members, or a number of up-to-date peers."""

    number: int


class KeyspaceCreated(Outcome, frozen=True):
    """The keyspace definition is durable on this node. `is_new` is False if the keyspace already existed."""

    definition: KeyspaceDefinition
    is_new: bool


class VotersChanged(Outcome, frozen=True):
    """The keyspace has the requested voters. `is_new` is False if it already had them."""

    is_new: bool


class KeyspaceDropped(Outcome, frozen=True):
    """The keyspace was dropped, and the drop is durable on this node."""

    definition: KeyspaceDefinition


class KeyspaceKept(Outcome, frozen=True):
    """A keyspace name conflict was resolved in favor of `definition`, durably on this node.

    `dropped` lists the other keyspaces that had the name.
    """

    definition: KeyspaceDefinition
    dropped: tuple[KeyspaceDefinition, ...]


class Published(Outcome, frozen=True):
    """The event was published. `seq` is its sequence number within this run of the node."""

    seq: int


class SubscriberReply(msgspec.Struct, frozen=True):
    """One subscriber's reply to a request event. If the subscriber failed, `data` is None and `error` is set."""

    node: NodeId
    data: bytes | None
    error: str
    stderr: str = ""
    stdout: bytes = b""


class CollectedReplies(Outcome, frozen=True):
    """The replies to a request event that arrived in time, in arrival order."""

    replies: tuple[SubscriberReply, ...]
    silent: tuple[NodeId, ...] = ()
    """The expected members that have neither sent all their replies nor reported that they have no responder."""


class Verdict(Enum):
    """What has become of a request on one selected member."""

    OK = "ok"
    FAILED = "failed"
    NO_RESPONDER = "no_responder"
    TOO_OLD = "too_old"
    NOT_SELECTED = "not_selected"
    """The member turned out to lack a tag that the request selects, and has not run it."""
    NOT_DELIVERED = "not_delivered"
    """The member has got no permit, so the request has not run there and never will."""
    NO_ANSWER = "no_answer"
    """The member has got a permit. The request may have run, or still be running."""


class MemberResult(msgspec.Struct, frozen=True):
    """One selected member's verdict, with its output or the description of its failure."""

    node: NodeId
    verdict: Verdict
    data: bytes = b""
    error: str = ""
    exit_code: int | None = None
    stderr: str = ""
    is_truncated: bool = False
    is_skipped: bool = False
    """Whether the member was skipped, because it is absent or lacks a selected tag.

    Unlike a failure, this does not keep the next batch of members from running the request.
    """
    busy_ms: int = 0
    """For how long a responder that has not taken the request has been busy."""


class MemberResults(Outcome, frozen=True):
    """The result of each member to which a request was sent."""

    results: tuple[MemberResult, ...]


class PermitDecision(Outcome, frozen=True):
    """How long a responder may start a request, counted from when it asked for the permit.

    0 means that it may not start, and that its bid has ended.
    """

    valid_ms: int


class KeyAbsent(Outcome, frozen=True):
    """The key to delete or touch does not exist."""


class TicketCreated(Outcome, frozen=True):
    ticket: Ticket
    expires_ms: int


class TicketRedeemed(Outcome, frozen=True):
    """The join ticket is valid, and the joining node is now a member."""

    granted: JoinGranted


class MemberForgotten(Outcome, frozen=True):
    name: str
    node: NodeId


class BarrierPassed(Outcome, frozen=True):
    """All commits before the `Barrier` have finished, successfully or not."""


class Done(Outcome, frozen=True):
    """The request succeeded, and has no result value."""
