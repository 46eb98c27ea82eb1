"""Detects voters that can no longer vote, and suggests how to recover.

A voter is lost if it is no longer a member, or no longer has the database with which it became a voter.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from peernode.protocol.commit.transaction import majority
from peernode.protocol.errors import RequestError
from peernode.protocol.membership.table import MemberState

from .api import Api

MINORITY_LOST_HINT = (
    "a member that returns with a new database soon becomes a voter again; if it does not return, "
    "choose other voters: peernode keyspace voters {name} A,B,C"
)
MAJORITY_LOST_HINT = (
    "start the other voters: a majority of them can reinstate a voter. "
    "If no majority is left and the data directory was only moved, run: peernode keyspace vouch; "
    "if the directory was lost or is an old copy, run: peernode keyspace voters {name} A,B,C --force"
)


class VoterLoss(NamedTuple):
    """A report that a keyspace has lost one or more voters.

    `is_quorum_lost` is True if the remaining live voters are not a majority. Otherwise the keyspace still works,
    with reduced fault tolerance, and each lost voter has its own report.
    """

    keyspace: str
    names: list[str]
    is_quorum_lost: bool

    @property
    def message(self) -> str:
        return f"{' and '.join(self.names)} cannot vote on the keyspace {self.keyspace}"

    @property
    def subject(self) -> str:
        """What the finding is about. While the keyspace works, that is the lost member, which may only be away."""
        return self.keyspace if self.is_quorum_lost else f"{self.names[0]} {self.keyspace}"

    @property
    def hint(self) -> str:
        return (MAJORITY_LOST_HINT if self.is_quorum_lost else MINORITY_LOST_HINT).format(name=self.keyspace)


def find_voter_losses(api: Api) -> Iterator[VoterLoss]:
    members, own_id = api.node.members, api.node.node_id
    for keyspace in api.node.keyspaces():
        voters = api.node.voters(keyspace.id)
        lost_names = [
            api.node.label_of(voter.node)
            for voter in voters
            if api.node.store_id_of(voter.node) not in (None, voter.store)
            or (
                voter.node != own_id
                and (voter.node not in members or members[voter.node].state is MemberState.LEFT)
            )
        ]
        if lost_names:
            with_store = [voter for voter in voters if api.node.store_id_of(voter.node) == voter.store]
            alive = [
                voter
                for voter in with_store
                if voter.node not in members or members[voter.node].state is MemberState.ALIVE
            ]
            if len(alive) < majority(len(voters)):
                yield VoterLoss(keyspace.name, lost_names, is_quorum_lost=True)
            else:
                yield from (VoterLoss(keyspace.name, [name], is_quorum_lost=False) for name in lost_names)


def explain_lost_quorum(api: Api, error: RequestError, keyspaces: tuple[str, ...]) -> RequestError:
    """Add the cause and a recovery hint to an error if one of `keyspaces` has lost its voter majority.

    The client then knows that waiting for the lost voters will not help. Only `unavailable` and `unknown_outcome`
    errors are changed.
    """
    if error.code in ("unavailable", "unknown_outcome"):
        for loss in find_voter_losses(api):
            if loss.is_quorum_lost and loss.keyspace in keyspaces:
                return msgspec.structs.replace(
                    error, message=f"{error.message}; {loss.message}", hint=loss.hint
                )
    return error
