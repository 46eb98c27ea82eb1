"""Makes the voters of a keyspace promise to commit nothing more up to a timestamp, which *closes* that timestamp.

A node can raise its floor (replica/floors.py) only to a closed timestamp. Any node that has old tombstones therefore
asks the voters to close the timestamp of the newest. A voter durably promises to vote for nothing at or before it,
and responds once none of its earlier YES votes is in doubt. Each commit up to that timestamp had YES votes from a
majority, so a node that has the data of a majority has all of them, and there will be no more. The promise passes to
later voters in the state transfer.

A voter that is asked raises its own floor too, so that it can contradict another voter that has lost a row and
reports the key as deleted.
"""

from collections.abc import Callable
from typing import NamedTuple

from ..config import Config
from ..core.turn import Turn
from ..hybrid_clock import HybridClock
from ..types import NodeId
from ..wire.fields import Heads
from .interfaces import CommittedStore, Timers, VoterConfig
from .messages import CloseRequest, CloseResponse, Values
from .outbox import StepOutbox
from .records import TxnRecords
from .transaction import majority


class Round(NamedTuple):
    """A request that is repeated until `until_s`, and the version vector of each voter that has responded."""

    request: CloseRequest
    until_s: float
    heads: dict[NodeId, Heads]


class Closing:
    """Both sides of `CloseRequest`. `apply_values` stages the values that a voter has sent."""

    def __init__(
        self,
        config: Config,
        clock: HybridClock,
        committed_store: CommittedStore,
        voter_config: VoterConfig,
        outbox: StepOutbox,
        timers: Timers,
        records: TxnRecords,
        apply_values: Callable[[Turn, int, Values], None],
    ) -> None:
        self._config = config
        self._clock = clock
        self._store = committed_store
        self._voter_config = voter_config
        self._outbox = outbox
        self._timers = timers
        self._records = records
        self._apply_values = apply_values
        self._rounds: dict[int, Round] = {}

    def begin(self, turn: Turn, keyspace: int, timestamp: int) -> None:
        """Try to raise this node's floor to `timestamp`, unless an attempt is under way."""
        if keyspace not in self._rounds:
            request = CloseRequest((keyspace, self._voter_config.epoch(keyspace)), timestamp)
            self._rounds[keyspace] = Round(request, turn.now.mono_s + self._config.txn_s, {})
            self._poll(turn, self._rounds[keyspace])

    def on_request(self, turn: Turn, sender: NodeId, step: CloseRequest) -> None:
        keyspace, epoch = step.voter_group
        if (
            not self._voter_config.is_active_voter(step.voter_group)
            or self._voter_config.epoch(keyspace) > epoch
            or self._clock.is_ahead(step.timestamp, turn.now)
        ):
            return
        if self._store.floors.close(turn, keyspace, step.timestamp):
            self._outbox.note_staged(turn)
        if not self._is_in_doubt(step) and (uncovered := self._store.uncovered_entries(keyspace)) is not None:
            values = [(entry.key, entry.hlc, entry.value) for entry in uncovered]
            response = CloseResponse(step.voter_group, step.timestamp, self._store.heads(), values)
            self._outbox.send_when_durable(sender, response)
        if not self._config.is_witness and self._store.floors.reached(keyspace) < step.timestamp:
            self.begin(turn, keyspace, step.timestamp)

    def on_response(self, turn: Turn, sender: NodeId, step: CloseResponse) -> None:
        current = self._rounds.get(step.voter_group[0])
        if (
            current is not None
            and current.request == CloseRequest(step.voter_group, step.timestamp)
            and sender in self._voter_config.voters(step.voter_group)
        ):
            self._apply_values(turn, step.voter_group[0], step.values)
            current.heads.setdefault(sender, step.heads)
            self._finish_if_caught_up(turn, current)

    def on_commit_failed(self) -> None:
        self._rounds.clear()

    def _is_in_doubt(self, request: CloseRequest) -> bool:
        """Return whether this voter has voted YES on an undecided transaction that the request would close."""
        return any(
            record.is_prepared
            and record.header.timestamp <= request.timestamp
            and request.voter_group in record.header.voter_groups
            for record in self._records.in_doubt()
        )

    def _poll(self, turn: Turn, current: Round) -> None:
        group = current.request.voter_group
        if self._rounds.get(group[0]) is not current or self._finish_if_caught_up(turn, current):
            return
        if turn.now.mono_s >= current.until_s:
            del self._rounds[group[0]]
            return
        for voter in self._voter_config.voters(group):
            if voter not in current.heads:
                self._outbox.send(voter, current.request)
        self._timers.after(turn.now, self._config.vote_s, lambda turn: self._poll(turn, current), coarse=True)

    def _finish_if_caught_up(self, turn: Turn, current: Round) -> bool:
        group = current.request.voter_group
        if sum(map(self._store.covers, current.heads.values())) < majority(
            len(self._voter_config.voters(group))
        ):
            return False
        del self._rounds[group[0]]
        self._store.floors.raise_to(turn, *group, current.request.timestamp)
        return True
