"""Resends each transaction's outcome until its voters acknowledge it, then lets them forget it.

A voter keeps its record of a transaction until it receives `Forget`. That is sent only when every node that could
request the outcome has stored it, namely all voters that were sent `Prepare`. A participant is therefore never
answered "unknown transaction" about a decided one, and this guarantee does not depend on a timeout. The node that
decided delivers the outcome. If that node fails, a voter takes over.

Only the coordinator knows which voters were sent `Prepare`. Any other node has to wait for all voters, one of which
may be permanently dead. The coordinator therefore also delivers outcomes that other nodes decided, and its `Forget`
ends their wait.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Set
from typing import NamedTuple

from ..config import Config
from ..core.turn import Turn
from ..limits import COMMIT_STEPS_MAX, OUTCOMES_UNACKED_MAX
from ..types import NodeId
from .interfaces import Timers
from .messages import Forget, OutcomeAck, TxnOutcome
from .outbox import StepOutbox
from .transaction import TxnHeader, TxnId


class OutcomeRecipients(NamedTuple):
    """The nodes to which a transaction's outcome is sent.

    All `voters` must acknowledge the outcome. So must `coordinator`, unless it is this node or the coordinating
    process has exited. Nodes in `best_effort` need not acknowledge it.
    """

    voters: Set[NodeId]
    coordinator: Set[NodeId] = frozenset()
    best_effort: Set[NodeId] = frozenset()


class PendingOutcome:
    """A transaction outcome being delivered, and the nodes that have yet to acknowledge it."""

    def __init__(self, header: TxnHeader, committed: bool, to: OutcomeRecipients) -> None:
        self.outcome = TxnOutcome(header, committed)
        self.coordinator = to.coordinator - to.voters
        self.unacknowledged = {*to.voters, *to.coordinator}
        self.best_effort = to.best_effort - self.unacknowledged
        self.recipients = frozenset(self.unacknowledged | self.best_effort)
        self.since_s = 0.0


class OutcomeDelivery:
    """Sends transaction outcomes, tracks their acknowledgements, and finally sends `Forget`.

    `has_run_ended` returns whether the coordinator process that started a transaction has exited. If so, its
    acknowledgement is not required.
    """

    def __init__(
        self, config: Config, outbox: StepOutbox, timers: Timers, has_run_ended: Callable[[TxnId], bool]
    ) -> None:
        self._config = config
        self._outbox = outbox
        self._timers = timers
        self._has_run_ended = has_run_ended
        self._pending: OrderedDict[TxnId, PendingOutcome] = OrderedDict()
        self._delayed: list[TxnId] = []
        self._delayed_until_s = 0.0
        self._acks_to_send: dict[NodeId, list[TxnId]] = {}
        self._forgets_to_send: dict[NodeId, list[TxnId]] = {}
        self._is_flush_scheduled = self._is_resend_scheduled = False

    def __len__(self) -> int:
        return len(self._pending)

    def is_delivering(self, txid: TxnId) -> bool:
        return txid in self._pending

    def deliver(self, turn: Turn, header: TxnHeader, committed: bool, to: OutcomeRecipients) -> None:
        self._send_outcome(self._track(turn, PendingOutcome(header, committed, to)))

    def deliver_later(self, turn: Turn, header: TxnHeader, to: OutcomeRecipients, *, is_busy: bool) -> None:
        """Deliver a commit outcome after a short delay, or together with the next `Prepare` if sooner.

        The outcome thus follows the transaction's replicated values. `is_busy` is whether another transaction is
        running, which makes a further `Prepare` likely.
        """
        self._track(turn, PendingOutcome(header, True, to))
        self._delayed.append(header.txid)
        delay_s = self._config.busy_outcome_delay_s if is_busy else self._config.outcome_delay_s
        if len(self._delayed) == 1 or turn.now.mono_s + delay_s < self._delayed_until_s:
            self._delayed_until_s = turn.now.mono_s + delay_s
            self._timers.after(
                turn.now, delay_s, lambda _: self.flush_delayed(), unless=lambda: not self._delayed
            )

    def _track(self, turn: Turn, pending: PendingOutcome) -> PendingOutcome:
        self._pending[pending.outcome.header.txid] = pending
        pending.since_s = turn.now.mono_s
        if len(self._pending) > OUTCOMES_UNACKED_MAX:
            self._pending.popitem(last=False)  # a voter will take over this delivery
        self._schedule_resend(turn)
        return pending

    def flush_delayed(self) -> None:
        """Send all delayed outcomes now, so that the voters release the locks of those transactions."""
        delayed, self._delayed = self._delayed, []
        for pending in filter(None, map(self._pending.get, delayed)):
            self._send_outcome(pending)

    def _send_outcome(self, pending: PendingOutcome) -> None:
        for node in sorted(pending.recipients):
            self._outbox.send(node, pending.outcome)

    def acknowledge(self, turn: Turn, to: NodeId, txid: TxnId) -> None:
        """Queue an acknowledgement of a received outcome, to be sent in a batch once the outcome is durable."""
        self._acks_to_send.setdefault(to, []).append(txid)
        self._schedule_flush(turn)

    def on_commit_failed(self) -> None:
        """Drop the unsent acknowledgements, because the disk commit that stored their outcomes failed."""
        self._acks_to_send.clear()

    def on_outcome_ack(self, turn: Turn, sender: NodeId, step: OutcomeAck) -> None:
        for txid in step.txids:
            pending = self._pending.get(txid)
            if pending is None:
                continue
            pending.unacknowledged.discard(sender)
            self._finish_if_acknowledged(turn, pending)

    def _finish_if_acknowledged(self, turn: Turn, pending: PendingOutcome) -> None:
        txid = pending.outcome.header.txid
        if pending.unacknowledged <= pending.coordinator and (
            not pending.unacknowledged or self._has_run_ended(txid)
        ):
            self.finish(turn, txid)

    def finish(self, turn: Turn, txid: TxnId) -> None:
        """Stop delivering an outcome and queue `Forget` for all its recipients.

        Call this only when every node that could request the outcome has stored it.
        """
        for node in self._pending.pop(txid).recipients:
            self._forgets_to_send.setdefault(node, []).append(txid)
        self._schedule_flush(turn)

    def on_link_up(self, node: NodeId) -> None:
        """Resend to a reconnected peer the outcomes that it may have missed."""
        for pending in self._pending.values():
            if node in pending.unacknowledged or node in pending.best_effort:
                self._outbox.send(node, pending.outcome)

    def _schedule_flush(self, turn: Turn) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._timers.after(turn.now, self._config.outcome_ack_delay_s, self._flush, coarse=True)

    def _flush(self, turn: Turn) -> None:
        self._is_flush_scheduled = False
        acks, self._acks_to_send = self._acks_to_send, {}
        forgets, self._forgets_to_send = self._forgets_to_send, {}
        for node, txids in sorted(acks.items()):
            for chunk in _chunks(txids):
                self._outbox.send_when_durable(node, OutcomeAck(chunk))
        for node, txids in sorted(forgets.items()):
            for chunk in _chunks(txids):
                self._outbox.send(node, Forget(chunk))

    def _schedule_resend(self, turn: Turn) -> None:
        if not self._is_resend_scheduled:
            self._is_resend_scheduled = True
            self._timers.after(turn.now, self._config.outcome_resend_s, self._resend, coarse=True)

    def _resend(self, turn: Turn) -> None:
        self._is_resend_scheduled = False
        for pending in list(self._pending.values())[:COMMIT_STEPS_MAX]:
            age_s = turn.now.mono_s - pending.since_s
            for node in sorted(pending.unacknowledged):
                if age_s >= self._outbox.transit_s((node,)):
                    self._outbox.send(node, pending.outcome)
            self._finish_if_acknowledged(turn, pending)
        if self._pending:
            self._schedule_resend(turn)


def _chunks(txids: list[TxnId]) -> Iterable[list[TxnId]]:
    for start in range(0, len(txids), COMMIT_STEPS_MAX):
        yield txids[start : start + COMMIT_STEPS_MAX]
