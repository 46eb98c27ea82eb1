"""Replaces some or all voters of a keyspace through random nodes, concurrently with clients and faults."""

from functools import partial
from random import Random
from typing import TYPE_CHECKING

from peernode.protocol.commit.request_types import KeyWrite, TxnCommitted, TxnTask
from peernode.protocol.core.turn import Turn
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.keyspaces.epochs import NextVoters, encode, epoch_key
from peernode.protocol.keyspaces.voter_identity import VoterId

if TYPE_CHECKING:
    from .model import Model
    from .peers import Peer

TIMEOUT_S = 3.0


class VoterChanges:
    """Schedules the random voter reconfigurations of one run. Many runs have none."""

    def __init__(self, model: Model, random: Random, end_s: float) -> None:
        self._model, self._random = model, random
        self.done = 0
        self.proposed: list[tuple[VoterId, ...]] = []
        for _ in range(random.choice([0, 0, 1, 2, 5])):
            model.after(random.uniform(0.5, end_s + 1.0), self._change)

    def _change(self) -> None:
        """Request a voter change on one node, or competing changes on two nodes at once."""
        keyspace = self._random.choice(sorted(self._model.voters))
        count = min(len(self._model.peers), self._random.choice([1, 1, 2]))
        for peer in self._random.sample(self._model.peers, count):
            if peer.is_up:
                peer.dispatch(partial(peer.turn, partial(self._begin, peer=peer, keyspace=keyspace)))

    def _begin(self, turn: Turn, peer: Peer, keyspace: int) -> None:
        epoch = peer.voter_sets.epoch(keyspace)
        voters = self._pick_voters()

        def reply(outcome: object) -> None:
            self.done += isinstance(outcome, TxnCommitted)
            self._model.trace(f"{peer} says of new voters {voters}: {outcome}")

        self.proposed.append(voters)
        names = " ".join(f"n{voter.node[0]}" for voter in voters)
        self._model.trace_external(
            f"{peer} is asked to let {names} vote on {keyspace} from epoch {epoch + 1} on"
        )
        key = epoch_key(keyspace, epoch + 1)
        change = KeyWrite((SYSTEM_KEYSPACE, key), encode(NextVoters(voters)))
        peer.commit.begin(turn, TxnTask(reply, (), (change,), TIMEOUT_S, None, (keyspace, epoch)))

    def _pick_voters(self) -> tuple[VoterId, ...]:
        """Return a random voter set, using each node's current store id."""
        peers = self._model.peers
        size = self._random.choice([n for n in (1, 3, 3, 5) if n <= len(peers)])
        return tuple(sorted(peer.voter for peer in self._random.sample(peers, size)))
