"""Cleans up Paxos promises for transactions on which this voter never voted.

A node that recovers a transaction requests promises from all its voters, including those that never received
`Prepare`. Only the coordinator and voters that voted may start a recovery, because the outcome is retained until
they have it. A voter that only made a promise may return after all other nodes have deleted their records. It
cannot distinguish that from a transaction without any votes, so a recovery would decide the transaction a second
time. It therefore only queries the other voters. If none has a vote or an outcome, nothing is left to decide, and
it drops its promise.

A voter that has lost its store never responds to the query. But such a voter gets replaced, and its replacements
can determine whether the transaction can still commit. The current epoch's voters are therefore queried too.
"""

from collections.abc import Callable

from ..core.turn import Turn
from ..types import NodeId
from .interfaces import VoterConfig
from .messages import EpochEnded, Promise, RequestPromise
from .outbox import StepOutbox
from .transaction import TxnHeader, TxnId

QUERY_BALLOT = 0
"""The ballot at which votes are cast. A `RequestPromise` with this ballot only reads a voter's state."""


class OrphanedPromises:
    """Queries other voters about transactions for which this voter holds a promise but no vote.

    `on_orphaned` is called for each such transaction that no voter can decide any more.
    """

    def __init__(
        self, voter_config: VoterConfig, outbox: StepOutbox, on_orphaned: Callable[[Turn, TxnId], None]
    ) -> None:
        self._voter_config = voter_config
        self._outbox = outbox
        self._on_orphaned = on_orphaned
        self._waiting: dict[TxnId, set[tuple[int, NodeId]]] = {}
        """For each queried transaction, the (group index, voter) pairs that have not yet reported having no vote."""
        self._previous_txids: set[TxnId] = set()

    def poll(self, turn: Turn, headers: list[TxnHeader]) -> None:
        """Query the voters about each transaction in `headers` that was also listed in the previous call.

        Called periodically with all in-doubt transactions on which this voter has not voted.
        """
        lingering = [header for header in headers if header.txid in self._previous_txids]
        self._previous_txids = {header.txid for header in headers}
        self._waiting = {header.txid: self._other_voters(header) for header in lingering}
        for header in lingering:
            replacements = {
                (index, replacement)
                for index, voter_group in enumerate(header.voter_groups)
                for replacement in self._voter_config.replacements(voter_group)
            }
            for index, voter in sorted(self._waiting[header.txid] | replacements):
                self._outbox.send(voter, RequestPromise(header, index, QUERY_BALLOT))
            self._drop_if_all_responded(turn, header.txid)

    def on_promise(self, turn: Turn, sender: NodeId, step: Promise) -> None:
        """Count a query response from a voter that has not voted on the transaction either.

        A response that contains a vote is ignored: its sender will recover the transaction and deliver the outcome.
        """
        if step.ballot == QUERY_BALLOT and step.vote is None and step.txid in self._waiting:
            self._waiting[step.txid].discard((step.group_index, sender))
            self._drop_if_all_responded(turn, step.txid)

    def on_epoch_ended(self, turn: Turn, step: EpochEnded) -> None:
        """Drop a queried transaction after a voter of a later epoch reports that it can never commit."""
        if self._waiting.pop(step.txid, None) is not None:
            self._on_orphaned(turn, step.txid)

    def _other_voters(self, header: TxnHeader) -> set[tuple[int, NodeId]]:
        voters = map(self._voter_config.voters, header.voter_groups)
        return {(index, voter) for index, group_voters in enumerate(voters) for voter in group_voters} - {
            (index, self._outbox.me) for index in range(len(header.voter_groups))
        }

    def _drop_if_all_responded(self, turn: Turn, txid: TxnId) -> None:
        if not self._waiting[txid]:
            del self._waiting[txid]
            self._on_orphaned(turn, txid)
