"""The identity of voters, the members that jointly decide the writes to a coordinated keyspace.

A voter is identified by a member and its store. A member that lost its disk, or was restored from an old copy, has
lost its Paxos promises, and therefore no longer counts as the same voter.
"""

from collections.abc import Iterable
from typing import Annotated

import msgspec

from ..errors import RequestError
from ..limits import VOTERS_MAX
from ..types import NodeId

STORE_ID_BYTES = 16

FIRST_EPOCH = 1
"""The number of a keyspace's first epoch, whose voters are listed in the keyspace's definition."""


class VoterId(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A voter's identity: a node id and a store id. The same node with another store is another voter."""

    node: Annotated[NodeId, msgspec.Meta(min_length=32, max_length=32)]
    store: Annotated[bytes, msgspec.Meta(min_length=STORE_ID_BYTES, max_length=STORE_ID_BYTES)]


def check_voters(voters: Iterable[VoterId]) -> RequestError | None:
    """Return an error unless the voters are distinct, odd in number, and at most `VOTERS_MAX`.

    An even number of voters tolerates no more failures than the next lower odd number.
    """
    nodes = [voter.node for voter in voters]
    if len(nodes) % 2 == 0 or len(nodes) > VOTERS_MAX:
        numbers = ", ".join(str(number) for number in range(1, VOTERS_MAX, 2))
        return RequestError(
            "invalid",
            f"a keyspace cannot have {len(nodes)} voters",
            f"choose {numbers} or {VOTERS_MAX} voters",
        )
    if len(set(nodes)) < len(nodes):
        return RequestError("invalid", "a voter is named twice in the keyspace's list of voters")
    return None


class VoterCandidate(msgspec.Struct, frozen=True):
    """A member that is considered as a voter.

    `ineligible_reason` says why it cannot vote now, or is empty. `is_gone` means that it is dead or has left.
    """

    name: str
    voter: VoterId
    is_willing: bool
    ineligible_reason: str
    is_witness: bool = False
    is_gone: bool = False
    is_metered: bool = False
