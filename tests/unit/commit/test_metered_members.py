"""Automatic choices of voters and of shards' primaries avoid members on metered links."""

from peernode.protocol.commit.reconfig.auto_replace import desired_voters
from peernode.protocol.features.sharding.placement.plan import Candidate, plan
from peernode.protocol.keyspaces.voter_identity import VoterCandidate, VoterId
from peernode.protocol.keyspaces.voter_selection import pick_voters
from peernode.protocol.types import NodeId


def members(kinds: str) -> list[VoterCandidate]:
    """Return candidates in the order of their ids. `m` is metered, `w` a witness, and `-` a plain member."""
    return [
        VoterCandidate(
            kind, VoterId(NodeId(bytes([at]) * 16), b"s"), True, "", kind == "w", is_metered=kind == "m"
        )
        for at, kind in enumerate(kinds)
    ]


def test_metered_voters_are_the_last_choice() -> None:
    """A metered member votes only if there are too few others, witnesses included."""
    for kinds, expected in (("m---", [1, 2, 3]), ("m-w-", [1, 2, 3]), ("mmww-", [0, 2, 4]), ("m-", [1])):
        candidates = members(kinds)
        assert pick_voters(candidates) == tuple(candidates[it].voter for it in expected), kinds


def test_only_an_automatic_metered_voter_is_replaced() -> None:
    """A further member takes the vote of a metered one, unless an operator chose the voters."""
    candidates = {it.voter.node: it for it in members("m---")}
    voters = tuple(it.voter for it in candidates.values())
    assert desired_voters(voters[:3], candidates, set(), is_automatic=True) == voters[1:]
    assert desired_voters(voters[:3], candidates, set(), is_automatic=False) == voters[:3]


def test_metered_member_is_no_preferred_primary() -> None:
    """It keeps its share of the replicas, but comes first in no row."""
    candidates = {it.voter.node: Candidate(is_metered=it.is_metered) for it in members("m--")}
    metered, table = next(iter(candidates)), plan([[] for _ in range(12)], candidates, 2)
    assert (sum(metered in row for row in table), sum(row[0] == metered for row in table)) == (8, 0)
