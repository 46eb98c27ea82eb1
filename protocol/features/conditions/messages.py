"""The view, and the peer messages that change it, confirm it, and carry requests to its decider."""

from enum import IntEnum
from typing import Annotated

import msgspec

from ...clock import COUNTER_BITS
from ...keyspaces.voter_identity import VoterId
from ...limits import PROPOSAL_PARTS_MAX, SHARD_CLAIMS_MAX
from ...replica.messages import Batch
from ...types import Payload
from ...versions import CONDITIONS_SINCE
from ...wire.fields import Counter, Heads, Timestamp
from ...wire.registry import MessageRoute, MessageStream
from ..sharding.forwarding.messages import Forward, Forwarded

ShardId = tuple[Counter, Counter]

LEAD_STEP = 1 << COUNTER_BITS
"""One millisecond of timestamps, which is more than a lost decider's last writes of one key can use up."""


class View(msgspec.Struct, frozen=True, array_like=True):
    """Who decides conditions. A view has both a backup and an arbiter, or neither.

    Each election begins a `term` at the time `begun`, and each change within it adds 1 to `epoch`.
    """

    term: Counter
    begun: Timestamp
    epoch: Counter
    decider: VoterId
    floor: Timestamp = 0
    """The time of the last election. A write ranks above it, in case the decider that was given up returns."""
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

    @property
    def _order(self) -> tuple[int, int, int, VoterId]:
        return self.term, -self.begun, self.epoch, self.decider


class ViewNotice(Payload, frozen=True):
    """The sender's view. It is sent on each new link, and on all links when it changes."""

    view: View


class ConfirmView(Payload, frozen=True):
    """Asks a member to answer once it has all writes up to `heads` on disk, provided that it is still in `view`.

    `part` is one of the `part_count` parts of a proposal. The backup stores the proposal before it answers the last
    part. Any request replaces the proposal that it has stored before.
    """

    view: View
    number: Counter
    heads: Heads
    part: Batch | None = None
    part_index: Counter = 0
    part_count: Annotated[int, msgspec.Meta(ge=0, le=PROPOSAL_PARTS_MAX)] = 0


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
