"""Rounds: asks the voters of several groups for reports, until a majority of each has given one that counts."""

from collections.abc import Callable, Mapping
from itertools import chain

from ...config import Config
from ...core.turn import Turn
from ...types import NodeId
from ..interfaces import CommittedStore, Timers
from ..messages import Report, ReportRequest, RoundId, Values, VoteMark
from ..outbox import StepOutbox
from ..transaction import VoterGroup, majority
from .holds import HOLD_S
from .reports import NO_GROUP

Voters = Mapping[VoterGroup, tuple[NodeId, ...]]
Marks = dict[VoterGroup, dict[NodeId, VoteMark]]


class Round:
    """One request to each of `voters`. `on_done` is called once, when the round has succeeded or failed.

    A report counts once this node has the data that it describes. If the round `confirms` the marks of an earlier
    one, a report counts if it repeats its sender's mark instead, and any other mark ends the round. Of the
    members under `NO_GROUP`, all must report.
    """

    def __init__(
        self,
        voters: Voters,
        on_done: Callable[[Turn, Round], None],
        hold: bool | None = None,
        confirms: Marks | None = None,
    ) -> None:
        self.voters, self.on_done = voters, on_done
        self.hold, self.confirms = hold, confirms
        self.marks: Marks = {group: {} for group in voters}
        """The marks of the reports that count."""
        self.lacking = set(voters)
        """The groups because of which the round has not succeeded."""
        self.uncovered: dict[tuple[VoterGroup, NodeId], Report] = {}
        """The reports whose data has yet to arrive."""

    def count(self, sender: NodeId, report: Report) -> None:
        group = report.voter_group
        self.marks[group][sender] = report.mark
        asked = len(self.voters[group])
        if len(self.marks[group]) >= (asked if group == NO_GROUP else majority(asked)):
            self.lacking.discard(group)

    def awaits(self, group: VoterGroup, node: NodeId) -> bool:
        is_asked = node in self.voters.get(group, ())
        return is_asked and node not in self.marks[group] and (group, node) not in self.uncovered


class Rounds:
    """Runs this node's rounds.

    `can_report` returns whether a member's version has `ReportRequest`. One that lacks it counts as absent.
    `apply_values` stages the values that a voter has sent.
    """

    def __init__(
        self,
        config: Config,
        run: int,
        committed_store: CommittedStore,
        outbox: StepOutbox,
        timers: Timers,
        can_report: Callable[[NodeId], bool],
        apply_values: Callable[[Turn, int, Values], None],
    ) -> None:
        self._config = config
        self._run, self._counter = run, 0
        self._store = committed_store
        self._outbox = outbox
        self.timers = timers
        self._can_report = can_report
        self._apply_values = apply_values
        self._running: dict[RoundId, Round] = {}

    def begin(self, turn: Turn, current: Round) -> None:
        self._counter += 1
        round_id = self._run, self._counter
        self._running[round_id] = current
        self._poll(turn, round_id, turn.now.mono_s + HOLD_S + self.transit_s(current))

    def transit_s(self, current: Round) -> float:
        return self._outbox.transit_s(chain(*current.voters.values()))

    def on_report(self, turn: Turn, sender: NodeId, step: Report) -> None:
        current, group = self._running.get(step.round_id), step.voter_group
        if current is None or not current.awaits(group, sender):
            return
        if current.confirms is None:
            self._apply_values(turn, group[0], step.values)
            current.uncovered[group, sender] = step
        elif current.confirms[group].get(sender) == step.mark:
            current.count(sender, step)
        elif sender in current.confirms[group]:
            current.lacking = {group}
            self._finish(turn, step.round_id)

    def finish_due(self, turn: Turn) -> bool:
        """Count the reports whose data has arrived, and end the rounds that are complete. Return whether any was."""
        if not self._running:
            return False
        for current in self._running.values():
            for (group, sender), report in list(current.uncovered.items()):
                if self._store.covers(report.heads):
                    current.count(sender, current.uncovered.pop((group, sender)))
                else:
                    turn.flush_now()
        due = [round_id for round_id, current in self._running.items() if not current.lacking]
        for round_id in due:
            self._finish(turn, round_id)
        return bool(due)

    def on_commit_failed(self, turn: Turn) -> None:
        """Fail all rounds, because the values of their reports may be lost."""
        for round_id, current in list(self._running.items()):
            current.lacking = set(current.voters)
            self._finish(turn, round_id)

    def _poll(self, turn: Turn, round_id: RoundId, until_s: float) -> None:
        if (current := self._running.get(round_id)) is None:
            return
        if turn.now.mono_s >= until_s:
            self._finish(turn, round_id)
            return
        for group, voters in current.voters.items():
            request = ReportRequest(round_id, group, current.hold)
            for voter in voters:
                if not current.awaits(group, voter) or not self._can_report(voter):
                    continue
                if current.hold and voter == self._outbox.me:
                    self._hold_with_others(turn, request, voters)
                else:
                    self._outbox.send(voter, request)
        self.timers.after(
            turn.now,
            self._config.read_retry_s,
            lambda turn: self._poll(turn, round_id, until_s),
            unless=lambda: round_id not in self._running,
        )

    def _hold_with_others(self, turn: Turn, request: ReportRequest, voters: tuple[NodeId, ...]) -> None:
        """Ask this node's voter to hold when the request reaches the nearest other one.

        If it held alone, transactions would commit without it. That takes ballot 1, which delays the reports.
        """
        me = self._outbox.me
        delay_s = min((self._outbox.round_trip_s([node]) for node in voters if node != me), default=0.0) / 2

        def send(_: Turn) -> None:
            if request.round_id in self._running:
                self._outbox.send(me, request)

        self.timers.after(turn.now, delay_s, send)

    def _finish(self, turn: Turn, round_id: RoundId) -> None:
        current = self._running.pop(round_id)
        current.on_done(turn, current)
