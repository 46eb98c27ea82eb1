"""The results of local requests, as carried by a `Reply`. Each request type documents its possible outcomes.

Errors are always a `RequestError` (errors.py). The outcomes of transactions are in commit/request_types.py.
"""

from __future__ import annotations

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


class CollectedReplies(Outcome, frozen=True):
    """The replies to a request event that arrived in time, in arrival order."""

    replies: tuple[SubscriberReply, ...]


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
