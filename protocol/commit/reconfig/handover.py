"""Prevents a change of voters whose state transfer an older voter could not serve.

Up to version 0.4, a voter does not answer a `StateRequest` while it holds more entries beyond its heads than fit into
a response. A writer that dies in the middle of an upload leaves such entries for good. If the new voters needed that
answer, the old epoch would end and the new one never begin. Such entries spread to all members, so this node counts
its own to estimate those of the older voter. It does not propose such a change. It does not vote for one either,
because the older voter may propose it.
"""

from __future__ import annotations

from ...membership.membership import Membership
from ...types import NodeId
from ...versions import STRANDED_HANDOVER_SINCE
from ..replica_adapter import ReplicaAdapter
from ..transaction import VoterGroup, majority
from .voter_sets import VoterSets


class Handover:
    """Tells whether a majority of a group's voters can hand over their state."""

    def __init__(
        self, me: NodeId, membership: Membership, voter_sets: VoterSets, store: ReplicaAdapter
    ) -> None:
        self._me = me
        self._membership = membership
        self._voter_sets = voter_sets
        self._store = store

    def blockers(self, voter_group: VoterGroup, now_s: float) -> list[str]:
        """Return the names of the voters that have to be upgraded before the group's voters can be changed."""
        voters = self._voter_sets.voters(voter_group)
        reachable = {
            voter for voter in voters if voter == self._me or self._membership.has_live_link(voter, now_s)
        }
        members = filter(None, map(self._membership.table.members.get, reachable - {self._me}))
        older = sorted(
            member.record.name for member in members if member.record.protocol_max < STRANDED_HANDOVER_SINCE
        )
        is_needed = len(reachable) - len(older) < majority(len(voters))
        return older if older and is_needed and self._store.has_too_many_beyond_heads(voter_group[0]) else []
