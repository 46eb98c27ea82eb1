"""Validates voter sets, and chooses voters automatically when the operator specifies none.

A witness (a voter without a full replica) is chosen only if there are too few full members. Witnesses never form a
majority, so every commit reaches a node that can serve it. A member on a metered link is the last choice.
"""

from ..errors import RequestError
from .voter_identity import VoterCandidate, VoterId, check_voters

Voters = tuple[VoterId, ...]

AUTOMATIC_VOTER_COUNT = 3


def validate_explicit_voters(candidates: list[VoterCandidate]) -> Voters | RequestError:
    """Return the voters that an operator chose, or an error if one cannot vote or the set is invalid."""
    for candidate in candidates:
        if candidate.ineligible_reason:
            text = f"{candidate.name} cannot be made a voter: {candidate.ineligible_reason}"
            return RequestError(
                "unavailable",
                text,
                "choose other voters, or name none to have them picked automatically",
                retryable=True,
            )
    return check_voter_set(candidates) or tuple(candidate.voter for candidate in candidates)


def check_voter_set(candidates: list[VoterCandidate]) -> RequestError | None:
    """Return an error if a voter set has a majority of witnesses, a duplicate or an invalid size."""
    witnesses = [candidate.name for candidate in candidates if candidate.is_witness]
    if 2 * len(witnesses) > len(candidates):
        text = f"witnesses alone would form a majority of the voters: {', '.join(witnesses)}"
        return RequestError("invalid", text, "name more full members than witnesses")
    return check_voters(candidate.voter for candidate in candidates)


def pick_voters(candidates: list[VoterCandidate]) -> Voters | RequestError:
    """Choose the voters for a new keyspace, or return an error if too few members can vote now.

    Picks the three eligible members with the lowest ids, so that two nodes that create the same keyspace
    concurrently make the same choice. If the cluster has fewer than three potential voters, picks one, preferably
    this node.
    """
    willing = prefer_full_members(
        [candidate for candidate in candidates if candidate.is_willing], AUTOMATIC_VOTER_COUNT
    )
    count = AUTOMATIC_VOTER_COUNT if len(willing) == AUTOMATIC_VOTER_COUNT else 1
    eligible = [candidate for candidate in candidates if not candidate.ineligible_reason]
    picked = prefer_full_members(
        sorted(eligible, key=lambda candidate: candidate.voter) if count > 1 else eligible, count
    )
    if len(picked) < count:
        text = f"{count} voters are needed, but only {len(picked)} of the members can be made voters now"
        hint = "peernode members shows the state of each member; use --voters to choose other or fewer voters"
        return RequestError("unavailable", text, hint, retryable=True)
    return tuple(sorted(candidate.voter for candidate in picked))


def prefer_full_members(candidates: list[VoterCandidate], size: int) -> list[VoterCandidate]:
    """Return up to `size` candidates: full members in order, then at most `size // 2` witnesses.

    Metered members come after all others.
    """
    ranked = sorted(candidates, key=lambda candidate: (candidate.is_metered, candidate.is_witness))
    surplus = [candidate for candidate in ranked if candidate.is_witness][size // 2 :]
    return [candidate for candidate in ranked if candidate not in surplus][:size]
