"""The default lease of a lock, which follows the network profiles of this node and of the locks' voters."""

from __future__ import annotations

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import LOCKS_KEYSPACE
from peernode.protocol.keyspaces.voter_selection import pick_voters

from ...limits import LEASE_PER_OUTAGE, LOCK_TTL_MS_DEFAULT, LOCK_TTL_MS_MAX
from ..api import Api


def default_ttl_ms(api: Api) -> int:
    return min(LOCK_TTL_MS_MAX, LOCK_TTL_MS_DEFAULT + LEASE_PER_OUTAGE * tolerated_outage_ms(api))


def tolerated_outage_ms(api: Api) -> int:
    """Return for how long outages that are not deaths can keep this node from a majority of the locks' voters."""
    node, keyspace = api.node, api.store.queries.resolve(LOCKS_KEYSPACE)
    voters = () if isinstance(keyspace, RequestError) else node.voters(keyspace.id)
    if not voters and not isinstance(picked := pick_voters(node.candidates()), RequestError):
        voters = picked  # the first lock will create the keyspace
    members = (node.members.get(voter.node) for voter in voters)
    outages_s = sorted(member.record.dead_after_s if member else 0.0 for member in members) or [0.0]
    return round(1000 * max(node.record.dead_after_s, outages_s[len(outages_s) // 2]))
