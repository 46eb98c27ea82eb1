"""Queries all members for the state of one transaction, or of all in-doubt transactions.

No single node has the full state: a voter has its own votes and the outcomes it received, and a coordinator has its
pending attempts. The query therefore goes to all connected members (scatter-gather). Members that do not respond in
time are omitted from the result.
"""

from collections.abc import Callable, Iterable

from ..core.effects import Reply
from ..core.turn import Turn
from ..limits import COMMIT_STATES_MAX, STATUS_QUERIES_MAX
from ..types import NodeId
from .interfaces import Timers
from .messages import StatusRequest, StatusResponse, TxnState
from .outbox import StepOutbox
from .request_types import StatusTask, TxnStatusResult
from .transaction import TxnId

StateLookup = Callable[[TxnId | None], Iterable[TxnState]]
"""A function that returns this node's state of one transaction, or of all in-doubt transactions if given None."""


class StatusQuery:
    """A transaction status query in progress: the nodes yet to respond, and the states received."""

    def __init__(self, task: StatusTask, nodes: set[NodeId]) -> None:
        self.task, self.awaiting = task, nodes
        self.states: dict[NodeId, tuple[TxnState, ...]] = {}


class StatusQueries:
    """Runs transaction status queries for local clients, and responds to the queries of other nodes."""

    def __init__(self, outbox: StepOutbox, timers: Timers, states: StateLookup) -> None:
        self._outbox = outbox
        self._timers = timers
        self._states = states
        self._last_query_id = 0
        self._running: dict[int, StatusQuery] = {}

    def __len__(self) -> int:
        return len(self._running)

    def begin(self, turn: Turn, task: StatusTask, members: Iterable[NodeId]) -> None:
        """Send a transaction status request to `members` and to this node.

        If too many queries are in progress, the oldest is completed with the responses that it has so far.
        """
        self._last_query_id += 1
        query_id = self._last_query_id
        query = self._running[query_id] = StatusQuery(task, {self._outbox.me, *members})
        for node in sorted(query.awaiting):
            self._outbox.send(node, StatusRequest(query_id, task.txid))
        if len(self._running) > STATUS_QUERIES_MAX:
            self._finish(turn, next(iter(self._running)))
        self._timers.after(turn.now, task.timeout_s, lambda turn: self._finish(turn, query_id), coarse=True)

    def on_status_request(self, turn: Turn, sender: NodeId, step: StatusRequest) -> None:
        states = sorted(self._states(step.txid), key=lambda state: state.header.timestamp)
        self._outbox.send_when_durable(sender, StatusResponse(step.query_id, states[:COMMIT_STATES_MAX]))

    def on_status_response(self, turn: Turn, sender: NodeId, step: StatusResponse) -> None:
        query = self._running.get(step.query_id)
        if query is None or sender not in query.awaiting:
            return
        query.awaiting.discard(sender)
        txid = query.task.txid
        query.states[sender] = tuple(state for state in step.states if txid in (None, state.header.txid))
        if not query.awaiting:
            self._finish(turn, step.query_id)

    def _finish(self, turn: Turn, query_id: int) -> None:
        query = self._running.pop(query_id, None)
        if query is not None:
            turn.emit(Reply(query.task.ref, TxnStatusResult(query.states)))
