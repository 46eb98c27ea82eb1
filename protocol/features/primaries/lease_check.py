"""Confirms by a quorum read that this node is still the primary, before it reports its state as current.

Voters respond to a read of the lease only when no in-doubt transaction is replacing it. So if a majority still has
the same fencing token, nothing was committed under a later token before the read began. Concurrent callers share
one read.
"""

from collections.abc import Callable

from ...commit.reads.quorum_read import QuorumResult
from ...commit.request_handlers import Transactions
from ...core.turn import Turn
from ...keyspaces.primary_lease_record import LEASE_KEY
from ...limits import READS_WAITING_MAX
from .failover import Failover
from .staleness import Staleness

LEASE_CHECK_TIMEOUT_S = 1.0
"""The timeout for the quorum read of a lease. By then the requester has given up or sent a new request."""

LeaseCallback = Callable[[Turn, bool], None]


class LeaseCheck:
    """Confirms this node's primary leases with the voters, using one quorum read for many callers."""

    def __init__(self, transactions: Transactions, failover: Failover, staleness: Staleness) -> None:
        self._transactions = transactions
        self._failover = failover
        self._staleness = staleness
        self._queued: dict[int, list[LeaseCallback]] = {}
        self._running: set[int] = set()

    def confirm(self, turn: Turn, keyspace: int, callback: LeaseCallback) -> None:
        """Check with the voters that this node is still the primary of a keyspace.

        `callback` receives True if, at some time after this call, this node held the lease and had every commit.
        """
        self.enqueue(keyspace, callback)
        self.flush(turn, keyspace)

    def enqueue(self, keyspace: int, callback: LeaseCallback) -> None:
        """Queue `callback` for the keyspace's next lease check, without starting one.

        This lets callers that can wait share the check that `flush` starts. The callback is dropped if the queue is
        full.
        """
        waiting = self._queued.setdefault(keyspace, [])
        if len(waiting) < READS_WAITING_MAX:
            waiting.append(callback)

    def flush(self, turn: Turn, keyspace: int) -> None:
        """Start a lease check if callbacks are queued for a keyspace and no check is running.

        Callbacks that are queued during a check wait for the next one.
        """
        if keyspace in self._queued and keyspace not in self._running:
            self._begin(turn, keyspace)

    def _begin(self, turn: Turn, keyspace: int) -> None:
        waiting = self._queued.pop(keyspace, [])
        fence = self._failover.fence(keyspace)
        if not waiting or fence is None:
            for callback in waiting:
                callback(turn, False)
            return
        full_key, requested_s = (keyspace, LEASE_KEY), turn.now.mono_s

        def done(turn: Turn, result: QuorumResult | None) -> None:
            self._running.discard(keyspace)
            # False after a failed disk commit or a lease transfer.
            is_still_serving = self._failover.fence(keyspace) == fence
            is_primary = (
                is_still_serving and result is not None and result.values[full_key].timestamp == fence
            )
            if is_primary:
                self._staleness.on_lease_confirmed(keyspace, requested_s)
            elif result is not None:
                self._transactions.apply_committed(
                    turn, full_key, result.values[full_key].timestamp, result.values[full_key].value
                )
            for callback in waiting:
                callback(turn, is_primary)
            self._begin(turn, keyspace)

        self._running.add(keyspace)
        self._transactions.quorum_read(turn, [full_key], LEASE_CHECK_TIMEOUT_S, done)
