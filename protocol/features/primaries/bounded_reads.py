"""Bounded-staleness reads: reads from any replica that lags the primary by at most a given time.

If the local replica may be too stale, the read is sent first to the primary, and then to other connected peers as
well. A node whose replica is too stale does not respond, so the request is repeated until the client's timeout.
"""

import msgspec

from ...commit.interfaces import CommittedStore, Timers, UnreadableEntry
from ...commit.request_types import BoundedSnapshot, VersionedValue, reply
from ...core.turn import Turn
from ...errors import RequestError
from ...limits import READS_WAITING_MAX
from ...membership.membership import Membership
from ...types import FullKey, NodeId
from .failover import Failover
from .lease_check import LeaseCheck
from .lease_view import LeaseView
from .messages import BoundedRead, BoundedReadResult
from .staleness import Staleness
from .unicast import Unicast, first_request_id

RETRY_INTERVAL_S = 0.25
"""The interval between attempts of a bounded-staleness read. Retries go to other peers as well as the primary."""
FANOUT_MAX = 8
"""The maximum number of peers, besides the primary, to which one attempt of a read is sent."""


class PendingBoundedRead(msgspec.Struct, eq=False):
    """A bounded-staleness read that is waiting for a response from a sufficiently fresh replica."""

    ref: object
    full_key: FullKey
    max_lag_ms: int
    deadline_s: float


class BoundedReads:
    """Performs bounded-staleness reads for local clients, and serves those of other nodes."""

    def __init__(
        self,
        leases: LeaseView,
        staleness: Staleness,
        failover: Failover,
        lease_check: LeaseCheck,
        committed_store: CommittedStore,
        membership: Membership,
        unicast: Unicast,
        timers: Timers,
    ) -> None:
        self._leases = leases
        self._staleness = staleness
        self._failover = failover
        self._lease_check = lease_check
        self._committed_store = committed_store
        self._membership = membership
        self._unicast = unicast
        self._timers = timers
        self._last_read_id = first_request_id(leases.own.run)
        self._pending: dict[int, PendingBoundedRead] = {}

    def read(self, turn: Turn, ref: object, full_key: FullKey, max_lag_ms: int, timeout_s: float) -> None:
        """Read a key from any replica that lags by at most `max_lag_ms`.

        The client receives `BoundedSnapshot` or `RequestError`.
        """
        if len(self._pending) >= READS_WAITING_MAX:
            reply(
                turn,
                ref,
                RequestError("overloaded", "too many reads are waiting on this node", retryable=True),
            )
            return
        self._last_read_id += 1
        self._pending[self._last_read_id] = PendingBoundedRead(
            ref, full_key, max_lag_ms, turn.now.mono_s + timeout_s
        )
        self._send_requests(turn, self._last_read_id, is_first=True)

    def _send_requests(self, turn: Turn, read_id: int, *, is_first: bool = False) -> None:
        pending = self._pending.get(read_id)
        if pending is None:
            return
        if turn.now.mono_s >= pending.deadline_s:
            del self._pending[read_id]
            text = f"no reachable replica is known to lag by at most {pending.max_lag_ms} ms"
            hint = "check the primary with peernode keyspace primary NAME, or leave out --max-lag"
            reply(turn, pending.ref, RequestError("unavailable", text, hint, retryable=True))
            return
        keyspace, key = pending.full_key
        request = BoundedRead(read_id, keyspace, key, pending.max_lag_ms)
        current = self._leases.get(keyspace)
        self.on_request(turn, self._leases.own.node, request)
        targets = {current.lease.node} if current is not None else set()
        if not is_first or current is None:
            targets |= {node for node, _ in self._membership.dialer.linked()[:FANOUT_MAX]}
        for node in sorted(targets - {self._leases.own.node}):
            self._unicast.send(turn, node, request)
        self._timers.after(turn.now, RETRY_INTERVAL_S, lambda turn: self._send_requests(turn, read_id))

    def on_request(self, turn: Turn, to: NodeId, request: BoundedRead) -> None:
        """Serve a bounded read if the local replica is fresh enough or this node is confirmed as primary."""
        lag_ms = self._staleness.lag_ms(request.keyspace, turn.now)
        if lag_ms is not None and lag_ms <= request.max_lag_ms:
            self._send_result(turn, to, request, lag_ms)
        elif self._failover.fence(request.keyspace) is not None:

            def on_checked(turn: Turn, is_primary: bool) -> None:
                if is_primary:
                    self._send_result(turn, to, request, 0)

            self._lease_check.confirm(turn, request.keyspace, on_checked)

    def _send_result(self, turn: Turn, to: NodeId, request: BoundedRead, lag_ms: int) -> None:
        try:
            newest = self._committed_store.newest((request.keyspace, request.key))
        except UnreadableEntry:
            return  # another node can respond
        versioned = (newest.hlc, newest.value) if newest is not None else (0, None)
        result = BoundedReadResult(request.read_id, lag_ms, *versioned)
        if to == self._leases.own.node:
            self.on_result(turn, result)
        else:
            self._unicast.send_when_durable(turn, to, result)

    def on_result(self, turn: Turn, result: BoundedReadResult) -> None:
        pending = self._pending.get(result.read_id)
        if pending is not None and result.lag_ms <= pending.max_lag_ms:
            del self._pending[result.read_id]
            reply(
                turn,
                pending.ref,
                BoundedSnapshot(
                    {pending.full_key: VersionedValue(result.timestamp, result.value)}, result.lag_ms
                ),
            )
