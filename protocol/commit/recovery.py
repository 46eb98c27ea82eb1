"""Recovers stuck transactions by acting as the Paxos proposer for each of their voter groups.

A participant may start a recovery at any time, even while the coordinator is alive, because this is ordinary Paxos
(Lamport, "Paxos Made Simple", 2001). The proposer requests promises from the voters of each group. Given the
promises of a majority, it proposes:

- the value accepted at the highest ballot, if there is one;
- otherwise "prepared" if *all* of these voters voted YES, since the group may have been prepared at ballot 0;
- otherwise "not prepared", since the group cannot have been prepared.

Each proposer has its own ballot numbers, so no two propose at the same ballot. Nor does a proposer use a ballot
twice. If it is a voter, it proposes only after its own promise is durable, and starts above that promise after a
restart. If it is only the coordinator, it has no memory of the transaction after a restart.

If a group's voters have been replaced, the new voters are queried too. They have every commit of earlier epochs
(reconfig/state_transfer.py), so a transaction unknown to them will never commit. This resolves transactions even
when a majority of the old voters is lost.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from ..config import Config
from ..core.turn import Turn
from ..types import NodeId
from ..wire.fields import COUNTER_MAX
from .interfaces import Timers, VoterConfig
from .messages import Accept, Accepted, EpochEnded, Nack, Promise, RequestPromise
from .outbox import StepOutbox
from .transaction import TxnHeader, TxnId, VoterGroup, coordinator_of, majority

if TYPE_CHECKING:
    from random import Random

FIRST_RECOVERY_BALLOT = 2
"""The lowest ballot that a recovery may use. Ballot 0 is for the votes, and ballot 1 for the coordinator."""


class Proposal(msgspec.Struct, eq=False):
    """The progress of one Paxos round for one voter group of a transaction.

    `replacements` are the keyspace's current voters that are not in that group.
    """

    voters: tuple[NodeId, ...]
    replacements: set[NodeId]
    step: RequestPromise | Accept
    """The request of the current Paxos phase, which is resent to voters that reconnect."""
    promises: dict[NodeId, Promise] = {}
    accepted: set[NodeId] = set()
    prepared: bool | None = None
    """The proposed value (whether the group is prepared), or None while promises are being collected."""
    chosen: bool | None = None

    @property
    def recipients(self) -> list[NodeId]:
        """The nodes to which the request of the current Paxos phase is sent.

        Replacement voters are included only in phase 1. They report whether the transaction has ended, but are not
        acceptors.
        """
        return [*self.voters, *sorted(self.replacements)] if self.prepared is None else [*self.voters]


class TxnRecovery(msgspec.Struct, eq=False):
    """One Paxos round in this node's recovery of a stuck transaction, with a proposal per voter group."""

    header: TxnHeader
    round: int
    ballot: int
    proposals: list[Proposal]
    is_ballot_safe: bool = False
    """Whether this node cannot have used `ballot` before a restart.

    No value is proposed until that is certain.
    """

    @property
    def outcome(self) -> bool | None:
        """Whether the transaction commits, or None while that is undecided."""
        chosen = [proposal.chosen for proposal in self.proposals]
        if False in chosen:
            return False
        return None if None in chosen else True


class TxnRecoveries:
    """Runs Paxos rounds, with backoff, for the stuck transactions that this node is recovering.

    `on_decided(turn, header, committed)` is called when a recovery reaches an outcome.
    """

    def __init__(
        self,
        config: Config,
        voter_config: VoterConfig,
        outbox: StepOutbox,
        timers: Timers,
        rng: Random,
        promised_ballot: Callable[[TxnId], int],
        on_decided: Callable[[Turn, TxnHeader, bool], None],
    ) -> None:
        self._config = config
        self._voter_config = voter_config
        self._outbox = outbox
        self._timers = timers
        self._rng = rng
        self._promised_ballot = promised_ballot
        self._on_decided = on_decided
        self._running: dict[TxnId, TxnRecovery] = {}

    def __len__(self) -> int:
        return len(self._running)

    def is_recovering(self, txid: TxnId) -> bool:
        return txid in self._running

    def begin(self, turn: Turn, header: TxnHeader) -> None:
        """Start recovering a transaction, unless it is already in recovery or some voters are unknown."""
        are_voters_known = all(self._voter_config.voters(voter_group) for voter_group in header.voter_groups)
        if header.txid not in self._running and are_voters_known:
            self._start_round(turn, header, self._first_round(header))

    def _first_round(self, header: TxnHeader) -> int:
        """Return the first round whose ballots exceed every stored promise of this node for a transaction."""
        promised_ballot = self._promised_ballot(header.txid)
        proposer_count = len(self._proposers(header))
        return (
            (promised_ballot - FIRST_RECOVERY_BALLOT) // proposer_count + 1
            if promised_ballot >= FIRST_RECOVERY_BALLOT
            else 0
        )

    def end(self, txid: TxnId) -> None:
        """Stop recovering a transaction, normally because its outcome is known."""
        self._running.pop(txid, None)

    def on_link_up(self, node: NodeId) -> None:
        """Resend pending recovery requests to a reconnected voter without waiting for the next round.

        Its response may complete a majority.
        """
        for recovery in self._running.values():
            for proposal in recovery.proposals:
                if node in proposal.recipients and proposal.chosen is None:
                    self._outbox.send(node, proposal.step)

    def on_promise(self, turn: Turn, sender: NodeId, step: Promise) -> None:
        match = self._find(step)
        if match is None:
            return
        recovery, proposal = match
        if proposal.prepared is None:
            proposal.promises[sender] = step
        recovery.is_ballot_safe |= sender == self._outbox.me
        if recovery.is_ballot_safe:
            for index, group_proposal in enumerate(recovery.proposals):
                self._propose(recovery, index, group_proposal)

    def _propose(self, recovery: TxnRecovery, index: int, proposal: Proposal) -> None:
        if proposal.prepared is None and len(proposal.promises) >= majority(len(proposal.voters)):
            proposal.prepared = choose_value(list(proposal.promises.values()))
            proposal.step = Accept(recovery.header, index, recovery.ballot, proposal.prepared)
            for voter in proposal.voters:
                self._outbox.send(voter, proposal.step)

    def on_accepted(self, turn: Turn, sender: NodeId, step: Accepted) -> None:
        match = self._find(step)
        if match is None:
            return
        recovery, proposal = match
        proposal.accepted.add(sender)
        if len(proposal.accepted) >= majority(len(proposal.voters)):
            proposal.chosen = proposal.prepared
            if recovery.outcome is not None:
                self.end(step.txid)
                self._on_decided(turn, recovery.header, recovery.outcome)

    def on_epoch_ended(self, turn: Turn, step: EpochEnded) -> None:
        """Abort a transaction in recovery after a voter of a later epoch reports that it never committed."""
        recovery = self._running.get(step.txid)
        if recovery is not None:
            self.end(step.txid)
            self._on_decided(turn, recovery.header, False)

    def on_nack(self, turn: Turn, step: Nack) -> None:
        """Note a competing proposer's higher ballot, so that this node's next round exceeds it.

        The next round is not started early, which gives the other proposer time to finish.
        """
        recovery = self._running.get(step.txid)
        if recovery is not None and step.promised > recovery.ballot:
            proposer_count = len(self._proposers(recovery.header))
            recovery.round = max(recovery.round, (step.promised - FIRST_RECOVERY_BALLOT) // proposer_count)

    def _find(self, step: Promise | Accepted) -> tuple[TxnRecovery, Proposal] | None:
        recovery = self._running.get(step.txid)
        if recovery is None or step.ballot != recovery.ballot or step.group_index >= len(recovery.proposals):
            return None
        return recovery, recovery.proposals[step.group_index]

    def _start_round(self, turn: Turn, header: TxnHeader, round: int) -> None:
        proposers = self._proposers(header)
        ballot = FIRST_RECOVERY_BALLOT + round * len(proposers) + proposers.index(self._outbox.me)
        if ballot > COUNTER_MAX:
            self.end(header.txid)  # only a node that tries to block all others uses so high a ballot
            return
        proposals = [
            self._new_proposal(voter_group, RequestPromise(header, index, ballot))
            for index, voter_group in enumerate(header.voter_groups)
        ]
        recovery = self._running[header.txid] = TxnRecovery(header, round, ballot, proposals)
        recovery.is_ballot_safe = not any(map(self._voter_config.is_configured_voter, header.voter_groups))
        for proposal in proposals:
            for node in proposal.recipients:
                self._outbox.send(node, proposal.step)
        backoff_s = min(self._config.recover_s * 2 ** min(round, 16), self._config.recover_max_s)
        transit_s = self._outbox.transit_s(node for proposal in proposals for node in proposal.recipients)
        delay_s = backoff_s * (1 + self._rng.random()) + transit_s
        self._timers.after(turn.now, delay_s, lambda turn: self._retry(turn, recovery))

    def _new_proposal(self, voter_group: VoterGroup, step: RequestPromise) -> Proposal:
        voters = self._voter_config.voters(voter_group)
        return Proposal(voters, set(self._voter_config.replacements(voter_group)) - set(voters), step)

    def _retry(self, turn: Turn, recovery: TxnRecovery) -> None:
        if self._running.get(recovery.header.txid) is recovery:
            self._start_round(turn, recovery.header, recovery.round + 1)

    def _proposers(self, header: TxnHeader) -> list[NodeId]:
        """Return the nodes that may propose for a transaction, sorted: all its voters and its coordinator."""
        voters = {
            voter for voter_group in header.voter_groups for voter in self._voter_config.voters(voter_group)
        }
        return sorted(voters | {coordinator_of(header)})


def choose_value(promises: list[Promise]) -> bool:
    """Return whether to propose "prepared" for a voter group, given the promises of a majority."""
    accepted = [promise.accepted for promise in promises if promise.accepted is not None]
    if accepted:
        return max(accepted)[1]
    return all(promise.vote is True for promise in promises)
