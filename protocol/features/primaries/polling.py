"""Polls the primary of a keyspace with read index requests, for as long as something depends on its responses.

The responses bound the lag of the local replica (staleness.py), and their absence starts a failover (failover.py).
A keyspace is *monitored* while it is read, a write waits, or there is a doubt about its primary. Otherwise it causes
no traffic: the failure detector and the primary's member record show when a doubt arises.
"""

from collections import deque
from math import inf

from ...commit.request_handlers import Transactions
from ...config import Config
from ...core.effects import Reply
from ...core.turn import Turn
from ...membership.membership import Membership
from ...outcomes import Done
from ...types import NodeId
from .failover import Failover
from .lease_check import LeaseCheck
from .lease_view import FencedLease, LeaseView
from .messages import PreVote, ReadIndexRequest, ReadIndexResponse
from .staleness import Staleness
from .unicast import Unicast, first_request_id

RECENT_READ_S = 10.0
"""How long after a read a node keeps polling the primary at the full rate, to measure the lag of its replica."""
BACKOFF_FRACTION = 0.25
"""After that, the interval between polls is this fraction of the time since the read.

A client that reads only rarely, with a `max_lag` to match, can then still be served when the primary is cut off.
"""
MONITOR_S = 2.0
"""How long a keyspace stays monitored after a doubt or a waiting write. This outlasts `primary_silent_s`."""
READ_INDEX_REQUESTS_MAX = 4096
"""How many read index requests are remembered to match responses: four per keyspace at the keyspace limit."""
MEASUREMENTS_MAX = 64
"""How many reads may wait for a new lag bound. Further reads report the old one."""


class PrimaryPoller:
    """Decides which keyspaces are monitored, and runs both sides of the read index requests."""

    def __init__(
        self,
        config: Config,
        *,
        leases: LeaseView,
        staleness: Staleness,
        failover: Failover,
        lease_check: LeaseCheck,
        transactions: Transactions,
        membership: Membership,
        unicast: Unicast,
    ) -> None:
        self._config = config
        self._leases = leases
        self._staleness = staleness
        self._unicast = unicast
        self._failover, self._lease_check = failover, lease_check
        self._transactions, self._membership = transactions, membership
        self._monitored_until_s: dict[int, float] = {}
        self._fences: dict[int, int] = {}
        """For each keyspace, the fencing token at the last poll."""
        self._last_read_s: dict[int, float] = {}
        self._last_request_s: dict[int, float] = {}
        """For each keyspace, when a read index request to its primary was last due."""
        self._requests: deque[tuple[int, int, float]] = deque(maxlen=READ_INDEX_REQUESTS_MAX)
        """The most recent `ReadIndexRequest`s sent, as (request id, keyspace, send time)."""
        self._last_request_id = first_request_id(leases.own.run)
        self._measurements: list[tuple[object, int, float]] = []
        """The reads that wait for a new lag bound, as (reference, keyspace, arrival time)."""

    @property
    def is_active(self) -> bool:
        """Whether any keyspace is monitored, so that `poll` must be called several times a second."""
        return bool(self._monitored_until_s)

    def monitor(self, turn: Turn, keyspace: int) -> None:
        """Poll a keyspace's primary, and time its silence, for at least the next `MONITOR_S`."""
        self._monitored_until_s[keyspace] = turn.now.mono_s + MONITOR_S
        self._staleness.start_timing(keyspace, turn.now)

    def retain(self, keyspaces: list[int]) -> None:
        """Forget all keyspaces but these."""
        for by_keyspace in (self._monitored_until_s, self._fences, self._last_read_s, self._last_request_s):
            for dropped in by_keyspace.keys() - keyspaces:
                del by_keyspace[dropped]
                self._staleness.stop_timing(dropped)

    def poll(self, turn: Turn, keyspace: int, *, has_waiting_write: bool) -> None:
        """Start or stop monitoring a keyspace, and send its read index request if one is due."""
        now_s, current = turn.now.mono_s, self._leases.get(keyspace)
        unread_s = now_s - self._last_read_s.get(keyspace, -inf)
        is_used = has_waiting_write or unread_s < RECENT_READ_S
        fence = current.fence if current is not None else 0
        if is_new := self._fences.get(keyspace) != fence:
            self._fences[keyspace] = fence
            self._staleness.reset_silence(keyspace, turn.now)
        if is_new or is_used or self._is_in_doubt(current, now_s):
            self.monitor(turn, keyspace)
        elif now_s >= self._monitored_until_s.get(keyspace, inf):
            del self._monitored_until_s[keyspace]
            self._staleness.stop_timing(keyspace)
        is_monitored = keyspace in self._monitored_until_s
        interval_s = self._config.primary_poll_s if is_monitored else BACKOFF_FRACTION * unread_s
        if current is None or turn.now.mono_s - self._last_request_s.get(keyspace, 0.0) < interval_s:
            return
        if is_used or self._is_responsible(keyspace, current.lease.node):
            self._request(turn, keyspace, current)
        if is_used and self._staleness.silence_s(keyspace, turn.now) >= 2 * self._config.primary_poll_s:
            self._alert_voters(turn, keyspace, current)

    def _is_in_doubt(self, current: FencedLease | None, now_s: float) -> bool:
        """Return whether a keyspace's primary is missing or out of reach, or reports a problem of its own."""
        if current is None or self._leases.is_holder_gone(current):
            return True
        if self._leases.is_own(current):
            return False
        record = self._membership.table.members[current.lease.node].record
        is_reachable = self._membership.is_reachable(current.lease.node, now_s)
        return not is_reachable or record.cannot_store or bool(record.cannot_vote)

    def _is_responsible(self, keyspace: int, primary: NodeId) -> bool:
        """Return whether this node polls a primary without a client's need: in a large cluster, only a few do."""
        voter_sets = self._transactions.voter_sets
        is_voter = voter_sets.is_active_voter((keyspace, voter_sets.epoch(keyspace)))
        return (
            is_voter or primary == self._leases.own.node or self._membership.dialer.overlay.observes(primary)
        )

    def _request(self, turn: Turn, keyspace: int, current: FencedLease) -> None:
        self._last_request_s[keyspace] = turn.now.mono_s
        if self._leases.is_own(current):
            self._lease_check.confirm(turn, keyspace, lambda *_: None)
            return
        self._last_request_id += 1
        self._requests.append((self._last_request_id, keyspace, turn.now.mono_s))
        self._unicast.send(turn, current.lease.node, ReadIndexRequest(self._last_request_id, keyspace))

    def _alert_voters(self, turn: Turn, keyspace: int, current: FencedLease) -> None:
        """Make the voters monitor a primary that does not respond, since its links may look healthy to them."""
        voter_sets = self._transactions.voter_sets
        for voter in voter_sets.voters((keyspace, voter_sets.epoch(keyspace))):
            if voter != self._leases.own.node:
                self._unicast.send(turn, voter, PreVote(keyspace, current.fence))

    def on_request(self, turn: Turn, sender: NodeId, request: ReadIndexRequest) -> None:
        """Queue a peer's request for the next lease check."""

        def on_checked(turn: Turn, is_primary: bool) -> None:
            committed_store = self._transactions.committed_store
            if is_primary and committed_store.uncovered_entries(request.keyspace) == []:
                # Otherwise the version vector would not cover all local entries of the keyspace.
                self._unicast.send_when_durable(
                    turn, sender, ReadIndexResponse(request.request_id, committed_store.heads())
                )

        if self._failover.fence(request.keyspace) is not None:
            self._lease_check.enqueue(request.keyspace, on_checked)

    def on_response(self, turn: Turn, sender: NodeId, response: ReadIndexResponse) -> None:
        for request_id, keyspace, requested_s in self._requests:
            if request_id == response.request_id:
                self._staleness.on_read_index(keyspace, requested_s, response.heads)

    # Reads

    def on_read(self, keyspace: int, now_s: float) -> None:
        self._last_read_s[keyspace] = now_s

    def needs_measuring(self, keyspace: int, now_s: float) -> bool:
        """Return whether a read should wait for `measure`, because the lag bound has not been kept up to date."""
        is_unread = now_s >= self._last_read_s.get(keyspace, -inf) + RECENT_READ_S
        return is_unread and len(self._measurements) < MEASUREMENTS_MAX

    def measure(self, turn: Turn, ref: object, keyspace: int) -> None:
        """Respond with `Done` once the lag bound is as tight as polling keeps it, or after one poll interval."""
        current, now_s = self._leases.get(keyspace), turn.now.mono_s
        self.monitor(turn, keyspace)
        if current is None or not (
            self._leases.is_own(current) or self._membership.is_reachable(current.lease.node, now_s)
        ):
            now_s = -inf  # no response can be expected
        elif all(measurement[1] != keyspace for measurement in self._measurements):
            self._request(turn, keyspace, current)
        self._measurements.append((ref, keyspace, now_s))

    def finish_measurements(self, turn: Turn) -> None:
        if not self._measurements:
            return
        waiting, self._measurements = self._measurements, []
        poll_s = self._config.primary_poll_s
        for ref, keyspace, since_s in waiting:
            lag_ms = self._staleness.lag_ms(keyspace, turn.now)
            if turn.now.mono_s >= since_s + poll_s or (lag_ms is not None and lag_ms <= 2000 * poll_s):
                self.on_read(keyspace, turn.now.mono_s)
                turn.emit(Reply(ref, Done()))
            else:
                self._measurements.append((ref, keyspace, since_s))
