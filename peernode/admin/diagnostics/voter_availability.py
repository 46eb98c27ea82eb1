"""Determines which voters can currently vote, for `health`, `doctor` and the metrics.

A live voter may still be unable to vote, and only that node can detect this. Each node therefore checks itself and
publishes the result in its member record.
"""

import msgspec
import trio

from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.membership.table import MemberState
from peernode.protocol.membership.voting_status import SetVotingStatus
from peernode.protocol.types import NodeId

from ...api.api import Api, FeatureState
from ...limits import VOTER_UNREADY_S, VOTING_CHECK_S
from ...runtime.time_and_random import sleep_aligned

UNREADY = (
    "the voter has not yet confirmed that its database is intact, or has not caught up with the other voters"
)


class PublishedStatus(msgspec.Struct):
    """Whether this node's member record gives `UNREADY` as the reason why it cannot vote."""

    is_unready: bool = False


PUBLISHED: FeatureState[PublishedStatus] = FeatureState(lambda _: PublishedStatus())


def can_vote(api: Api, voter: VoterId) -> bool:
    """Return whether a voter is alive, still has its original database, and reports that it can vote."""
    member = api.node.members.get(voter.node)
    is_alive = voter.node == api.node.node_id or (member is not None and member.state is MemberState.ALIVE)
    return (
        is_alive
        and api.node.store_id_of(voter.node) == voter.store
        and not cannot_vote_reason(api, voter.node)
    )


def count_available_voters(api: Api, keyspace: int) -> int:
    """Return the number of a keyspace's voters that can currently vote."""
    return sum(can_vote(api, voter) for voter in api.node.voters(keyspace))


def cannot_vote_reason(api: Api, node: NodeId) -> str:
    """Return a live node's self-reported reason for being unable to vote, or an empty string if none."""
    if node == api.node.node_id:
        return api.runtime.disk.measure().unwritable_reason or (
            UNREADY if PUBLISHED.get(api).is_unready else ""
        )
    member = api.node.members.get(node)
    return member.record.cannot_vote if member is not None and member.state is MemberState.ALIVE else ""


def start(api: Api) -> None:
    api.runtime.nursery.start_soon(publish_status, api)


async def publish_status(api: Api) -> None:
    """Keep the condition of the disk and the ability to vote up to date in the member record, until cancelled."""
    ready_s = trio.current_time()
    while True:
        api.runtime.disk.report()
        await sleep_aligned(VOTING_CHECK_S)
        if not api.node.is_unready_voter:
            ready_s = trio.current_time()
        is_unready = trio.current_time() > ready_s + VOTER_UNREADY_S
        disk_problem = api.runtime.disk.measure().unwritable_reason
        PUBLISHED.get(api).is_unready = is_unready and not disk_problem
        reason = disk_problem or (UNREADY if is_unready else "")
        if reason != api.node.record.cannot_vote:
            api.dispatch(SetVotingStatus(reason))
