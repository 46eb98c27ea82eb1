"""Describes how many voters may fail in a cluster that has a witness (a member that only votes).

Operators who add a witness use this summary to confirm that it improves fault tolerance.
"""

from peernode.protocol.commit.transaction import majority
from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.keyspaces.voter_selection import pick_voters

from ...api.api import Api
from ...api.display_names import name_of
from .voter_availability import can_vote

KEYSPACES_NAMED_MAX = 5


def describe_fault_tolerance(api: Api) -> list[str]:
    """Return sentences on how many voters may fail in each voter set; none if there is no witness node."""
    candidates = api.node.candidates()
    witnesses = sorted(candidate.name for candidate in candidates if candidate.is_witness)
    if not witnesses:
        return []
    keyspaces_by_voters: dict[tuple[VoterId, ...], list[str]] = {}
    for keyspace in api.node.keyspaces():
        if voters := tuple(sorted(api.node.voters(keyspace.id), key=lambda voter: voter.node)):
            keyspaces_by_voters.setdefault(voters, []).append(keyspace.name)
    if not keyspaces_by_voters and isinstance(default_voters := pick_voters(candidates), tuple):
        keyspaces_by_voters[default_voters] = ["locks and transactions"]
    return [
        *(describe_voter_set(api, voters, sorted(names)) for voters, names in keyspaces_by_voters.items()),
        *(
            f"{name} is a witness: it votes, and stores only the keyspaces that have voters"
            for name in witnesses
        ),
    ]


def describe_voter_set(api: Api, voters: tuple[VoterId, ...], keyspaces: list[str]) -> str:
    """Return a sentence that states how many more of `voters` may fail before `keyspaces` lose quorum."""
    available = [voter.node for voter in voters if can_vote(api, voter)]
    spare = len(available) - majority(len(voters))
    names = ", ".join(sorted(name_of(api, node) for node in available))
    more = len(keyspaces) - KEYSPACES_NAMED_MAX
    subject = ", ".join(keyspaces[:KEYSPACES_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
    if spare < 0:
        return f"{subject}: no quorum, because only {len(available)} of {len(voters)} voters can vote"
    return (
        f"{subject}: any {spare} of {names} may fail"
        if spare
        else f"{subject}: no voter may fail; available voters: {names}"
    )
