"""Keeps the promise of a session token whose commit has outlived the entries that the token names.

A client gets its response once the votes are durable. Its token names this node's entries for the values, which are
only staged. A crash or a full disk can lose those entries, but not the commit: the voters store the values again,
under other sequence numbers. The same holds for the values of a quorum read. Two rules protect such a token:

1. A node that may have lost such entries never writes under that lineage (writer id) again, because a later entry
   would take or pass their numbers. Each run has a new lineage (recovery/write_gate.py), and this module begins
   another after a failed commit.
2. A reader stops waiting for lost entries only after it has caught up with a majority of every keyspace's voters
   (cuts/rounds.py). It then has every commit that was acknowledged before its request. It also catches up with
   the writer, or with all remaining members if the writer was removed from the cluster.
"""

from collections.abc import Iterable
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from ..config import Config
from ..core.component import Component
from ..core.turn import Turn
from ..errors import RequestError
from ..kv.reads import KeyReader, TokenWaiter
from ..membership.cluster_view import ClusterView
from ..recovery.write_gate import WriteGate
from ..replica.replica import Replica
from ..types import NodeId
from .cuts.reports import NO_GROUP
from .cuts.rounds import Round
from .request_handlers import Transactions

if TYPE_CHECKING:
    from random import Random

RunId = tuple[NodeId, int]


class UnstoredValues(Component):
    """Applies both rules. It must directly follow the replica, so that nothing is written before rule 1 applies."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        write_gate: WriteGate,
        cluster: ClusterView,
        reader: KeyReader,
        transactions: Transactions,
        rng: Random,
    ) -> None:
        self._config = config
        self._replica = replica
        self._write_gate = write_gate
        self._cluster = cluster
        self._reader = reader
        self._transactions = transactions
        self._rng = rng
        self._exposed_seq = 0
        """This node's last sequence number at the time of its latest response that did not wait for the disk."""
        self._checked_s = -inf
        """When the waiting requests were last examined, or infinity during a round."""

    @property
    def deadline_s(self) -> float:
        return max(self._reader.waiting_since_s, self._checked_s) + self._config.catch_up_s

    def end_turn(self, turn: Turn) -> None:
        if turn.has_early_reply:
            self._exposed_seq = self._replica.versions.staged_head(self._replica.origin)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        if self._exposed_seq > self._replica.versions.own_head and self._has_voters():
            self._write_gate.abandon_lineage(turn)
        self._exposed_seq = 0

    def tick(self, turn: Turn) -> None:
        """Start a round for the requests that ordinary replication has not satisfied in time."""
        if turn.now.mono_s < self.deadline_s:
            return
        self._checked_s = turn.now.mono_s
        if not self._has_voters() or not self._transactions.try_start(turn):
            return
        waiters: dict[tuple[RunId, ...], list[TokenWaiter]] = {}
        for waiter, runs in self._reader.waiters_for_issuers():
            remaining = self._without_removed(runs)
            if len(remaining) <= 1 and not any(map(self._cluster.has_later_run, remaining)):
                waiters.setdefault(tuple(runs), []).append(waiter)
        if waiters:  # a random choice keeps an unreachable writer from delaying the requests for another
            self._begin_round(turn, *self._rng.choice(list(waiters.items())))

    def _has_voters(self) -> bool:
        return self._reader.may_outlive_entries

    def _without_removed(self, runs: Iterable[RunId]) -> list[RunId]:
        return [run for run in runs if not self._cluster.is_removed(run[0])]

    def _begin_round(self, turn: Turn, runs: tuple[RunId, ...], waiters: list[TokenWaiter]) -> None:
        """Catch up with all voters, and with the writer that is still in `runs`: what it lacks now, it has lost."""
        voter_sets = self._transactions.voter_sets
        groups = [
            (each.id, voter_sets.epoch(each.id)) for each in self._replica.keyspaces.all() if each.voters
        ]
        voters = {group: voter_sets.voters(group) for group in groups}
        remaining = self._without_removed(runs)
        members = {node for node, _ in remaining}
        if len(remaining) < len(runs):  # any member may have the last writes of a removed one
            members.update(self._cluster.lasting_data_peers())
        if members:
            voters[NO_GROUP] = tuple(sorted(members))
        self._checked_s = inf
        self._transactions.commit.rounds.begin(
            turn, Round(voters, partial(self._on_round, remaining, waiters))
        )

    def _on_round(self, runs: list[RunId], waiters: list[TokenWaiter], turn: Turn, done: Round) -> None:
        self._checked_s = turn.now.mono_s
        if not done.lacking and all(done.marks[NO_GROUP][node][0] == run for node, run in runs):
            self._reader.release(turn, waiters)
