"""Forwards writes to the primary of their keyspace.

Any node accepts writes from its clients and forwards them. While there is no primary, or the primary is changing, a
write waits and is forwarded again, until the client's timeout. It keeps its request id across attempts, so it takes
effect at most once even if an earlier primary had started it. The client gets its response only when the local
replica has the written values, so that it can read its own writes on this node.
"""

from collections.abc import Callable
from hashlib import blake2b

import msgspec

from ...commit.failures import TOO_MANY_TRANSACTIONS
from ...commit.interfaces import Timers, UnreadableEntry
from ...commit.reads.quorum_read import QuorumResult
from ...commit.request_handlers import Transactions
from ...commit.request_types import (
    Continuation,
    InDoubt,
    LeaseLost,
    TxnCommitted,
    TxnConflicted,
    TxnTask,
    reply,
)
from ...core.turn import Turn
from ...errors import Outcome, RequestError
from ...keyspaces.primary_lease_record import LEASE_KEY
from ...limits import CLOSE_TEXT_CHARS_MAX, FORWARDED_RESULTS_MAX, REQUEST_ID_BYTES_MIN, TXN_TASKS_MAX
from ...types import FullKey, NodeId
from .failover import Failover
from .lease_view import LeaseView
from .messages import ForwardedChange, ForwardedCheck, ForwardResult, ForwardWrite
from .unicast import Unicast, first_request_id

TIMEOUT_FRACTION = 0.9
"""The fraction of a write's remaining timeout that the primary may use. The rest is left for its response."""
REPLICATION_WAIT_S = 0.25
"""How long the response to a forwarded write waits for the committed values to replicate to this node.

After that this node stores them itself, because the primary may have failed before sending them.
"""
DRAIN_S = 0.5
"""How long a primary waits for its in-flight writes before it transfers the lease.

While those writes lock the lease, the voters would reject the transfer, and it would have to be retried.
"""

NO_PRIMARY = RequestError(
    "unavailable",
    "the keyspace has no primary at the moment, or this node cannot reach the primary",
    "peernode keyspace primary NAME shows the primary; "
    "another node takes over if a majority of the voters is reachable",
    retryable=True,
)
FAILED_CHECK = RequestError(
    "conflict",
    "nothing was written: a key does not have the expected version, and the voters did not report its current one",
    "read the key again, and retry with its current version",
)
PRIMARY_TIMED_OUT = RequestError(
    "unknown_outcome",
    "the write was sent to the keyspace's primary, which did not respond in time",
    "a retry with the same request_id is safe",
    retryable=True,
)


class RoutedWrite(msgspec.Struct, eq=False):
    """A transaction that only a primary may execute, and its routing state.

    `assigned_to` is the node that is executing it, or None while it waits for a primary. `is_from_peer` means that
    another node forwarded it. `is_in_doubt` means that it was sent to a node that never reported a result.
    """

    write_id: int
    task: TxnTask
    deadline_s: float
    is_from_peer: bool
    assigned_to: NodeId | None = None
    is_in_doubt: bool = False

    @property
    def transfers_lease(self) -> bool:
        """Whether this transaction transfers the keyspace's primary lease."""
        return any(change.full_key[1] == LEASE_KEY for change in self.task.changes)


class ReplicationWait(msgspec.Struct):
    """A response to a committed write, delayed until the local replica has the written values.

    `missing_keys` are the keys whose values have yet to arrive.
    """

    ref: object
    outcome: TxnCommitted
    task: TxnTask
    missing_keys: list[FullKey]


class WriteRouter:
    """Forwards writes to their keyspace's primary, or executes them if this node is the primary."""

    def __init__(
        self,
        leases: LeaseView,
        failover: Failover,
        transactions: Transactions,
        unicast: Unicast,
        timers: Timers,
        has_primary: Callable[[int], bool],
    ) -> None:
        self._leases = leases
        self._failover = failover
        self._unicast = unicast
        self._transactions = transactions
        self._timers = timers
        self._has_primary = has_primary
        self._me = leases.own.node
        self._last_write_id = first_request_id(leases.own.run)
        self._pending: dict[int, RoutedWrite] = {}
        self._running: dict[int, set[int]] = {}
        """For each keyspace, the ids of the writes that this node is executing as its primary."""
        self._draining: dict[int, float] = {}
        """For each keyspace whose lease is being transferred, the deadline for its in-flight writes to finish."""
        self._replication_waits: list[ReplicationWait] = []
        self._received: dict[tuple[NodeId, int], ForwardResult | None] = {}
        """By sender and id, the forwarded writes that are in progress, and the results of those that failed last."""

    @property
    def is_busy(self) -> bool:
        """Whether any write is waiting for a primary."""
        return any(routed.assigned_to is None for routed in self._pending.values())

    @property
    def has_writes(self) -> bool:
        return bool(self._pending)

    def waiting_keyspaces(self, since_s: float) -> set[int]:
        """Return the keyspaces of the writes that have been without a result since `since_s`."""
        slow = (
            write.task
            for write in self._pending.values()
            if write.deadline_s - write.task.timeout_s <= since_s
        )
        return {keyspace for task in slow for keyspace, _ in task.full_keys}

    def write(self, turn: Turn, task: TxnTask, *, is_from_peer: bool = False) -> None:
        """Route a transaction to its primary, and respond with the transaction's result.

        A write that another node forwarded (`is_from_peer`) is not forwarded again. It gets `LeaseLost` if another
        node is the primary.
        """
        if len(self._pending) >= TXN_TASKS_MAX:
            reply(turn, task.ref, TOO_MANY_TRANSACTIONS)
            return
        self._last_write_id += 1
        routed = RoutedWrite(self._last_write_id, task, turn.now.mono_s + task.timeout_s, is_from_peer)
        self._pending[routed.write_id] = routed
        self._timers.after(turn.now, task.timeout_s, lambda turn: self._time_out(turn, routed), coarse=True)
        self._route(turn, routed)

    def retry(self, turn: Turn) -> None:
        """Reroute all writes that are waiting for a primary or were sent to a former primary."""
        for routed in list(self._pending.values()):
            if routed.assigned_to != self._leases.own.node:
                self._route(turn, routed)

    def reroute(self, turn: Turn, node: NodeId) -> None:
        """Reroute the writes that were forwarded to `node` on a link that has closed.

        The node may or may not have executed them.
        """
        for routed in self._pending.values():
            if routed.assigned_to == node:
                self._unassign(routed)
        self.retry(turn)

    def _route(self, turn: Turn, routed: RoutedWrite) -> None:
        """Execute a write locally, forward it to the primary, or leave it waiting if there is no primary."""
        if routed.write_id not in self._pending:
            return
        keyspaces = sorted(
            {full_key[0] for full_key in routed.task.full_keys if self._has_primary(full_key[0])}
        )
        leases = {keyspace: self._leases.get(keyspace) for keyspace in keyspaces}
        nodes = {current.lease.node for current in leases.values() if current is not None}
        if len(nodes) > 1:
            text = "these keyspaces have different primaries, but a transaction must use a single primary"
            hint = "move the keyspaces to the same primary: peernode keyspace primary NAME NODE"
            self._respond(turn, routed, RequestError("invalid", text, hint))
            return
        if None in leases.values() or not nodes:
            self._unassign(routed)
            return
        (node,) = nodes
        if node == self._leases.own.node:
            self._execute(turn, routed, keyspaces)
        elif routed.is_from_peer:
            self._respond(turn, routed, LeaseLost())
        elif routed.transfers_lease and self._failover.is_primary_lost(
            turn, keyspaces[0], leases[keyspaces[0]]
        ):
            self._transfer_lease(turn, routed)
        elif routed.assigned_to != node:
            self._forward(turn, routed, node)

    # Executing writes as the primary

    def _execute(self, turn: Turn, routed: RoutedWrite, keyspaces: list[int]) -> None:
        self._unassign(routed)
        fences = [(keyspace, self._failover.fence(keyspace)) for keyspace in keyspaces]
        held_fences = tuple((keyspace, fence) for keyspace, fence in fences if fence is not None)
        if routed.transfers_lease:
            self._drain_then_transfer(turn, routed, keyspaces[0])
            return
        if len(held_fences) < len(fences) or any(keyspace in self._draining for keyspace in keyspaces):
            return
        for keyspace in keyspaces:
            self._running.setdefault(keyspace, set()).add(routed.write_id)

        def done(turn: Turn, outcome: Outcome) -> None:
            for keyspace in keyspaces:
                self._running[keyspace].discard(routed.write_id)
            if isinstance(outcome, LeaseLost) and not routed.is_from_peer:
                routed.assigned_to = None
            else:
                self._respond(turn, routed, outcome)
            if self._draining:
                self.retry(turn)

        self._begin(turn, routed, Continuation(done), held_fences)

    def _drain_then_transfer(self, turn: Turn, routed: RoutedWrite, keyspace: int) -> None:
        """Transfer the lease once the in-flight writes have finished, or after `DRAIN_S`.

        New writes wait in the meantime, and then go to the next primary.
        """
        deadline_s = self._draining.setdefault(keyspace, turn.now.mono_s + DRAIN_S)
        if not self._running.get(keyspace) or turn.now.mono_s >= deadline_s:
            self._transfer_lease(turn, routed)

    def _transfer_lease(self, turn: Turn, routed: RoutedWrite) -> None:
        self._transactions.commit.outcome_delivery.flush_delayed()  # committed writes may still lock the lease

        def done(turn: Turn, outcome: Outcome) -> None:
            self._respond(turn, routed, outcome)
            self.retry(turn)

        self._begin(turn, routed, Continuation(done), ())

    def _begin(
        self, turn: Turn, routed: RoutedWrite, ref: Continuation, fences: tuple[tuple[int, int], ...]
    ) -> None:
        routed.assigned_to = self._leases.own.node
        remaining_s = max(0.0, routed.deadline_s - turn.now.mono_s)
        task = msgspec.structs.replace(
            routed.task, ref=ref, timeout_s=remaining_s * TIMEOUT_FRACTION, fences=fences
        )
        self._transactions.begin(turn, task)

    def on_forward_write(self, turn: Turn, sender: NodeId, message: ForwardWrite) -> None:
        """Execute a write that another node has forwarded, and send that node the result.

        The sender repeats a write after it has lost its link. Only one copy is executed, because a second one could
        commit after the client was told that the first has failed.
        """
        copy = sender, message.write_id
        if copy in self._received:
            if (result := self._received[copy]) is not None:
                self._unicast.send(turn, sender, result)
            return
        if len(self._received) >= FORWARDED_RESULTS_MAX:
            del self._received[next(iter(self._received))]
        self._received[copy] = None

        def done(turn: Turn, outcome: Outcome) -> None:
            self._unicast.send(turn, sender, result := to_forward_result(message.write_id, outcome))
            if isinstance(outcome, TxnCommitted | LeaseLost):  # a repetition is detected, or is intended
                self._received.pop(copy, None)
            else:
                self._received[copy] = result

        task = TxnTask(
            Continuation(done),
            tuple(condition.check for condition in message.checks),
            tuple(write.change for write in message.writes),
            message.timeout_ms / 1000,
            message.request_id,
        )
        self.write(turn, task, is_from_peer=True)

    # Forwarding writes to the primary

    def _forward(self, turn: Turn, routed: RoutedWrite, node: NodeId) -> None:
        if routed.task.request_id is None:
            seed = self._me + routed.write_id.to_bytes(8, "big")
            request_id = blake2b(seed, digest_size=REQUEST_ID_BYTES_MIN, person=b"pn/errand").digest()
            routed.task = msgspec.structs.replace(routed.task, request_id=request_id)
        task, remaining_s = routed.task, routed.deadline_s - turn.now.mono_s
        assert task.request_id is not None
        timeout_ms = max(1, round(remaining_s * TIMEOUT_FRACTION * 1000))
        checks = [*map(ForwardedCheck.from_check, task.checks)]
        writes = [*map(ForwardedChange.from_change, task.changes)]
        message = ForwardWrite(routed.write_id, timeout_ms, task.request_id, checks, writes)
        self._stop_draining(routed)
        self._unassign(routed)
        routed.assigned_to = node if self._unicast.send(turn, node, message) else None

    def on_forward_result(self, turn: Turn, sender: NodeId, result: ForwardResult) -> None:
        routed = self._pending.get(result.write_id)
        if routed is None or routed.assigned_to != sender:
            return
        match result.status:
            case "moved":
                routed.assigned_to = None
            case "committed" if result.txid is not None:
                self._remove(routed)
                self._await_replication(turn, routed, TxnCommitted(result.txid, result.timestamp))
            case "undecided" if result.txid is not None:
                self._respond(turn, routed, InDoubt(result.txid))
            case "conflict":
                self._report_conflict(turn, routed)
            case _:
                self._respond(
                    turn, routed, RequestError(result.code, result.text, result.hint, result.retryable)
                )

    def _report_conflict(self, turn: Turn, routed: RoutedWrite) -> None:
        """Respond to a forwarded write whose check failed, after reading the current values from the voters."""
        self._remove(routed)

        def done(turn: Turn, result: QuorumResult | None) -> None:
            if result is None:
                reply(turn, routed.task.ref, FAILED_CHECK)
                return
            values = result.values
            failed = result.failed_keys(routed.task.checks) or sorted(values)
            reply(
                turn,
                routed.task.ref,
                TxnConflicted(tuple((full_key, values[full_key]) for full_key in failed)),
            )

        self._transactions.read_checked_keys(turn, routed.task, routed.deadline_s, done)

    # Responding to clients

    def _await_replication(self, turn: Turn, routed: RoutedWrite, outcome: TxnCommitted) -> None:
        """Delay the response to a committed write until its values are in the local replica."""
        full_keys = [change.full_key for change in routed.task.changes]
        wait = ReplicationWait(routed.task.ref, outcome, routed.task, full_keys)
        self._replication_waits.append(wait)
        self._timers.after(turn.now, REPLICATION_WAIT_S, lambda turn: self._apply_missing(turn, wait))

    def _apply_missing(self, turn: Turn, wait: ReplicationWait) -> None:
        """Store the values of a committed write that have not replicated to this node in time.

        Keys that already have a newer local version are left unchanged.
        """
        if wait in self._replication_waits:
            for change in wait.task.changes:
                self._transactions.apply_committed(
                    turn, change.full_key, wait.outcome.timestamp, change.value
                )

    def end_turn(self, turn: Turn) -> None:
        """Respond to the clients whose forwarded writes have now reached the local replica."""
        if not self._replication_waits:
            return
        waiting, self._replication_waits = self._replication_waits, []
        for wait in waiting:
            while wait.missing_keys and self._has_version(wait.missing_keys[-1], wait.outcome.timestamp):
                wait.missing_keys.pop()
            if wait.missing_keys:
                self._replication_waits.append(wait)
            else:
                reply(turn, wait.ref, wait.outcome)

    def _has_version(self, full_key: FullKey, timestamp: int) -> bool:
        try:
            newest = self._transactions.committed_store.newest(full_key)
        except UnreadableEntry:
            return False
        return newest is not None and newest.hlc >= timestamp

    def _time_out(self, turn: Turn, routed: RoutedWrite) -> None:
        if routed.write_id in self._pending and routed.assigned_to != self._leases.own.node:
            self._unassign(routed)
            self._respond(turn, routed, NO_PRIMARY)

    def _unassign(self, routed: RoutedWrite) -> None:
        """Mark a write as waiting for a primary, and as in doubt if it had been sent to another node."""
        routed.is_in_doubt |= routed.assigned_to not in (None, self._leases.own.node)
        routed.assigned_to = None

    def _respond(self, turn: Turn, routed: RoutedWrite, outcome: Outcome) -> None:
        """Complete a write and send its result to the requester.

        An ordinary error implies that nothing was written. If an earlier attempt is in doubt, an error is therefore
        replaced with `unknown_outcome`.
        """
        if routed.write_id in self._pending:
            self._remove(routed)
            may_have_committed = routed.is_in_doubt and isinstance(outcome, RequestError)
            reply(turn, routed.task.ref, PRIMARY_TIMED_OUT if may_have_committed else outcome)

    def _remove(self, routed: RoutedWrite) -> None:
        del self._pending[routed.write_id]
        self._stop_draining(routed)

    def _stop_draining(self, routed: RoutedWrite) -> None:
        """If `routed` is a lease transfer, stop holding back the keyspace's other writes for it."""
        if routed.transfers_lease:
            for change in routed.task.changes:
                self._draining.pop(change.full_key[0], None)


def to_forward_result(write_id: int, outcome: Outcome) -> ForwardResult:
    """Convert a transaction's result into the message for the node that forwarded the write."""
    match outcome:
        case TxnCommitted():
            return ForwardResult(write_id, "committed", outcome.txid, outcome.timestamp)
        case InDoubt():
            return ForwardResult(write_id, "undecided", outcome.txid)
        case TxnConflicted():
            return ForwardResult(write_id, "conflict")
        case LeaseLost():
            return ForwardResult(write_id, "moved")
        case RequestError():
            return ForwardResult(
                write_id,
                "refused",
                code=outcome.code[:CLOSE_TEXT_CHARS_MAX],
                text=outcome.message[:CLOSE_TEXT_CHARS_MAX],
                hint=outcome.hint[:CLOSE_TEXT_CHARS_MAX],
                retryable=outcome.retryable,
            )
        case _:
            raise AssertionError(outcome)
