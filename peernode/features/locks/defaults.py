"""Chooses the default lease of a lock from the network profiles of this node, the voters and their relays."""

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import LOCKS_KEYSPACE
from peernode.protocol.keyspaces.voter_selection import pick_voters
from peernode.protocol.membership.table import GONE_STATES, Member

from ...api.api import Api
from ...limits import LEASE_PER_OUTAGE, LOCK_TTL_MS_MAX
from .limits import LOCK_TTL_MS_DEFAULT


def default_ttl_ms(api: Api) -> int:
    return min(LOCK_TTL_MS_MAX, LOCK_TTL_MS_DEFAULT + LEASE_PER_OUTAGE * tolerated_outage_ms(api))


def tolerated_outage_ms(api: Api) -> int:
    """Return for how long outages that are not deaths can keep this node from a majority of the locks' voters."""
    node, keyspace = api.node, api.store.queries.resolve(LOCKS_KEYSPACE)
    voters = () if isinstance(keyspace, RequestError) else node.voters(keyspace.id)
    if not voters and not isinstance(picked := pick_voters(node.candidates()), RequestError):
        voters = picked  # the first lock will create the keyspace
    members = [node.members.get(voter.node) for voter in voters]
    quorum_size = len(voters) // 2 + 1
    running = [member for member in members if member is None or member.state not in GONE_STATES]
    usable = running if len(running) >= quorum_size else members
    outages_s = sorted(path_outage_s(api, member) if member else 0.0 for member in usable)
    return round(1000 * max([node.record.dead_after_s, *outages_s[:quorum_size]]))


def path_outage_s(api: Api, voter: Member) -> float:
    """Return the longest outage that the profiles allow a voter, or the relay that this node needs to reach it."""
    node, relay_s = api.node, 0.0
    if node.direct_link(voter.node) is None:
        if relays := node.relays_to(voter):
            relay_s = min(node.members[relay].record.dead_after_s for relay in relays)
        elif voter.record.is_behind_nat and voter.direct_run != voter.run:
            # The relay is unknown during its outage, and just after this node's start.
            hubs = (
                hub for hub in node.members.values() if not hub.record.is_behind_nat and node.may_serve(hub)
            )
            relay_s = max((hub.record.dead_after_s for hub in hubs), default=0.0)
    return max(voter.record.dead_after_s, relay_s)
