"""A voter's response to `ReportRequest`: where to find every commit on which it had voted YES when it was asked.

Each commit had YES votes from a majority. A node that has the data of a majority's reports therefore has every
transaction that had committed when it sent the requests.
"""

from typing import NamedTuple

from ...core.turn import Turn
from ...types import NodeId
from ..interfaces import CommittedStore, VoterConfig
from ..messages import Report, ReportRequest, VoteMark
from ..outbox import StepOutbox
from ..transaction import TxnId, VoterGroup
from ..voter import LocalVoter

NO_GROUP: VoterGroup = (0, 0)
"""Takes the place of the voter group in a request to any member, which then reports only its version vector."""


class PendingReport(NamedTuple):
    """A request, with the voter's mark and its undecided YES votes at the time when it arrived."""

    request: ReportRequest
    mark: VoteMark
    awaited: set[TxnId]


class Reporter:
    """Responds to each `ReportRequest` once the transactions that were in doubt at its arrival are decided."""

    def __init__(
        self,
        run: int,
        committed_store: CommittedStore,
        voter_config: VoterConfig,
        outbox: StepOutbox,
        voter: LocalVoter,
    ) -> None:
        self._run = run
        self._store = committed_store
        self._voter_config = voter_config
        self._outbox = outbox
        self._voter = voter
        self._pending: dict[tuple[NodeId, int, bool | None], PendingReport] = {}
        """The latest request of each sender for a keyspace and a value of `hold`."""

    def on_request(self, turn: Turn, sender: NodeId, step: ReportRequest) -> None:
        keyspace, holds = step.voter_group[0], self._voter.holds
        if step.hold is False:
            holds.release(sender, keyspace, turn.now.mono_s)
        if step.voter_group == NO_GROUP:
            self._outbox.send(
                sender, Report(step.round_id, NO_GROUP, (self._run, 0), self._store.heads(), [])
            )
        if not self._is_current_voter(step.voter_group):
            return
        if step.hold:
            transit_s = self._outbox.transit_s([sender, *self._voter_config.voters(step.voter_group)])
            holds.hold(sender, keyspace, turn.now.mono_s, transit_s)
        earlier = self._pending.get((sender, keyspace, step.hold))
        if earlier is None or earlier.request != step:
            mark = self._run, holds.yes_votes[keyspace]
            self._pending[sender, keyspace, step.hold] = PendingReport(step, mark, self._in_doubt(keyspace))

    def send_due(self) -> bool:
        """Send the reports that wait for no transaction any more. Return whether there were any."""
        if not self._pending:
            return False
        in_doubt = {record.header.txid for record in self._voter.records.in_doubt()}
        due = [key for key, pending in self._pending.items() if pending.awaited.isdisjoint(in_doubt)]
        for key in due:
            self._send(key[0], self._pending.pop(key))
        return bool(due)

    def on_commit_failed(self) -> None:
        """Drop the requests, because transactions whose outcomes were only staged are in doubt again."""
        self._pending.clear()

    def _is_current_voter(self, group: VoterGroup) -> bool:
        return self._voter_config.is_active_voter(group) and self._voter_config.epoch(group[0]) == group[1]

    def _in_doubt(self, keyspace: int) -> set[TxnId]:
        return {
            record.header.txid
            for record in self._voter.records.in_doubt()
            if record.is_prepared and keyspace in dict(record.header.voter_groups)
        }

    def _send(self, to: NodeId, pending: PendingReport) -> None:
        round_id, group = pending.request.round_id, pending.request.voter_group
        if (
            self._is_current_voter(group)
            and (uncovered := self._store.uncovered_entries(group[0])) is not None
        ):
            values = [(entry.key, entry.hlc, entry.value) for entry in uncovered]
            self._outbox.send_when_durable(
                to, Report(round_id, group, pending.mark, self._store.heads(), values)
            )
