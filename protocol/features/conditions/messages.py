"""The view, and the peer messages that change it, confirm it, and carry requests to its decider."""

from enum import IntEnum
from typing import Annotated

import msgspec

from ...clock import COUNTER_BITS
from ...keyspaces.voter_identity import VoterId
from ...limits import SHARD_CLAIMS_MAX
from ...types import Payload
from ...versions import CONDITIONS_SINCE
from ...wire.fields import Counter, Heads, Timestamp
from ...wire.registry import MessageRoute, MessageStream
from ..sharding.forwarding.messages import Forward, Forwarded

ShardId = tuple[Counter, Counter]

LEAD_STEP = 1 << COUNTER_BITS
"""One millisecond of timestamps, which is more than a decider's unconfirmed writes of one key can use up."""


class View(msgspec.Struct, frozen=True, array_like=True):
    """Who decides conditions. A view has both a backup and an arbiter, or neither.

    Each election begins a `term` at the time `begun`, and each change within it adds 1 to `epoch`.
    """

    term: Counter
    begun: Timestamp
    epoch: Counter
    decider: VoterId
    floor: Timestamp = 0
    """The highest timestamp that a decider which was replaced without its consent may have given to a write."""
    backup: VoterId | None = None
    arbiter: VoterId | None = None
    lead: Timestamp = 0
    """How far the decider stamps a write above a future entry. It grows whenever `floor` does."""

    def is_after(self, other: View | None) -> bool:
        """Return whether this view replaces `other`. If two clusters merge, the older one keeps its decider."""
        return other is None or self._order > other._order

    def followed_by(
        self, decider: VoterId, backup: VoterId | None = None, arbiter: VoterId | None = None
    ) -> View:
        return msgspec.structs.replace(
            self, epoch=self.epoch + 1, decider=decider, backup=backup, arbiter=arbiter
        )

    def taken_over_by(self, decider: VoterId, limit: int) -> View:
        """Return the next view, whose writes outrank those that this view's decider has stamped up to `limit`."""
        lead = self.lead + LEAD_STEP
        return View(self.term, self.begun, self.epoch + 1, decider, max(self.floor, limit), lead=lead)

    @property
    def _order(self) -> tuple[int, int, int, VoterId]:
        return self.term, -self.begun, self.epoch, self.decider


class ViewNotice(Payload, frozen=True):
    """The sender's view. It is sent on each new link, and on all links when it changes."""

    view: View


class ConfirmView(Payload, frozen=True):
    """Asks a member to answer once it has all writes up to `heads` on disk, provided that it is still in `view`.

    A backup first records `limit`, up to which the decider may then give timestamps to its decisions.
    """

    view: View
    number: Counter
    heads: Heads
    limit: Timestamp = 0


class ViewConfirmed(Payload, frozen=True):
    """Answers the `ConfirmView` with this number, and all earlier ones."""

    number: Counter


class ClaimView(Payload, frozen=True):
    """Asks for consent to replace `view`: as its decider or backup, or else in the election with this number."""

    view: View | None
    election: Counter = 0


class Consent(Payload, frozen=True):
    """Grants a `ClaimView`. In an election, the winner must first fetch the writes up to `heads`."""

    view: View | None
    election: Counter = 0
    heads: Heads = msgspec.field(default_factory=list)


class ClaimShards(Payload, frozen=True):
    """Asks a member to stop deciding the conditions of these shards. Each comes with the number of its claim."""

    shards: Annotated[list[tuple[ShardId, Counter]], msgspec.Meta(max_length=SHARD_CLAIMS_MAX)]


class ShardsGivenUp(Payload, frozen=True):
    """Grants claims of `ClaimShards`. Each comes with the version vector of the sender's replica, if it has one."""

    shards: Annotated[list[tuple[ShardId, Counter, Heads]], msgspec.Meta(max_length=SHARD_CLAIMS_MAX)]


class ConditionRequests(Forward, frozen=True):
    """A part of the stream of `ConditionRequest` records to the decider."""


class ConditionResponses(Forwarded, frozen=True):
    """A part of the stream of `ConditionResponse` records from the decider."""


class ConditionRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that the decider executes once it has all writes up to `heads`."""

    number: Counter
    heads: Heads
    body: bytes


class Fate(IntEnum):
    """What became of a `ConditionRequest`."""

    DECIDED = 0
    REJECTED = 1  # nothing was done, so the request may be sent again
    UNKNOWN = 2  # it was executed, but not confirmed, or there was no room for its response


class ConditionResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a request. The client gets it once its node has all writes up to `heads`.

    The first head of a decided request is that of the decider's own writes.
    """

    number: Counter
    fate: Fate
    heads: Heads = []
    body: bytes = b""


ROUTES = tuple(
    MessageRoute(number, payload, MessageStream.LINK, CONDITIONS_SINCE)
    for number, payload in (
        (130, ViewNotice),
        (131, ConfirmView),
        (132, ViewConfirmed),
        (133, ClaimView),
        (134, Consent),
        (135, ConditionRequests),
        (136, ConditionResponses),
        (137, ClaimShards),
        (138, ShardsGivenUp),
    )
)
