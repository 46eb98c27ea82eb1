"""The coordinator, which drives this node's transactions through prepare and commit.

A transaction is a two-phase commit. The node that a client asks is its coordinator, and sends it to the *voters*, the
members that decide on the writes of a keyspace. Each voter locks the keys and stores its vote (voter.py), and the
coordinator then announces the outcome. Classic two-phase commit blocks if the coordinator fails in between. Here any
voter can finish the transaction, as in Gray and Lamport, "Consensus on Transaction Commit" (2006).

The coordinator keeps no durable state. Each *attempt* to commit has its own transaction id, and commits when every
voter group (the voters of one keyspace) is prepared. A group is prepared when all its voters voted YES, or when a
majority voted YES and a majority then accepted "prepared" at Paxos ballot 1, which only this process may use.

An attempt is aborted only on evidence: a majority of NO votes, or one NO and a majority that accepted "not
prepared". A timeout is not evidence. A stuck attempt is recovered as if its coordinator had crashed (recovery.py).
The next attempt for a request starts only when the previous one is known to have aborted.

Checks are first evaluated against the local replica, which saves a quorum read. If the replica was stale, the votes
reveal that. A check is reported as failed only after a quorum read.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from ..config import Config
from ..core.turn import Turn
from ..errors import Outcome
from ..hybrid_clock import HybridClock
from ..limits import TXN_TASKS_MAX
from ..request_digests import REUSED_ID
from ..types import FullKey, NodeId
from .batching import is_batchable, merge_tasks, overwrite_bases, split_into_batches, timestamp_offsets
from .coordinator_txn_state import ActiveTask, Attempt, VoteCount, build_ops
from .failures import (
    EARLIER_ATTEMPT_IN_DOUBT,
    KEYS_LOCKED,
    TOO_MANY_TRANSACTIONS,
    clock_skew_error,
    no_majority_error,
)
from .hold_budget import HoldBudget
from .interfaces import CommittedStore, Timers, UnreadableEntry, VoterConfig
from .key_queue import KeyQueue
from .messages import Abstain, Accept, Accepted, LockWait, Prepare, Vote
from .outbox import StepOutbox
from .reads.quorum_read import QuorumReader, QuorumResult
from .request_ids import identity_of, is_reused
from .request_types import InDoubt, LeaseLost, TxnCommitted, TxnConflicted, TxnTask, VersionedValue, reply
from .slow_voters import SlowVoters
from .transaction import TxnHeader, TxnId, VoterGroup, majority

if TYPE_CHECKING:
    from random import Random

COORDINATOR_BALLOT = 1
"""The Paxos ballot reserved for the coordinator process that created the transaction id."""

SKEW_DETECTION_S = 1.0
"""If a voter rejects an attempt as too old within this many seconds of its start, the cause is clock skew."""

WOKEN_MAX = 8
"""The maximum number of non-batchable tasks to resume when a key is released.

Only one acquires the key, but the others may be able to finish because their checks fail.
"""

BACKOFF_MIN_S = 0.01
BACKOFF_MAX_S = 0.5


class Coordinator:
    """Runs the transactions of this node's clients, and retries aborted attempts until they time out.

    `is_peer_reachable` returns whether a node has sent a message recently. `recover` starts recovery of a stuck
    attempt. `flush_outcomes` sends delayed outcomes, whose transactions still hold locks on the voters.
    `on_decided` is called with each attempt that this coordinator decides, and whether it committed.
    """

    def __init__(
        self,
        config: Config,
        run: int,
        clock: HybridClock,
        committed_store: CommittedStore,
        voter_config: VoterConfig,
        outbox: StepOutbox,
        timers: Timers,
        reads: QuorumReader,
        rng: Random,
        is_peer_reachable: Callable[[NodeId, float], bool],
        recover: Callable[[Turn, TxnHeader], None],
        flush_outcomes: Callable[[], None],
        on_decided: Callable[[Turn, Attempt, bool], None],
    ) -> None:
        self._config = config
        self._run = run
        self._clock = clock
        self._committed_store = committed_store
        self._voter_config = voter_config
        self._outbox = outbox
        self._timers = timers
        self._reads = reads
        self._rng = rng
        self._is_peer_reachable = is_peer_reachable
        self._recover = recover
        self._flush_outcomes, self._on_decided = flush_outcomes, on_decided
        self._counter = 0
        self._hold_budget = HoldBudget(outbox)
        self._slow_voters = SlowVoters()
        self._active: dict[ActiveTask, None] = {}
        self._attempts: dict[TxnId, Attempt] = {}
        self._queue: KeyQueue[ActiveTask] = KeyQueue()
        self._batched: dict[ActiveTask, None] = {}
        """Unconditional writes to be prepared together at the end of this turn, in order."""
        self._batched_keys: set[FullKey] = set()
        """The keys of the writes in `_batched`. Another unconditional write to one of them may join the batch."""
        self._quorum_cache: tuple[Turn | None, dict[VoterGroup, bool]] = (None, {})
        """A cache, valid for one turn, of whether a majority of each voter group is reachable."""

    @property
    def attempts(self) -> list[TxnHeader]:
        """The headers of the undecided transactions that this node coordinates."""
        return [attempt.header for attempt in self._attempts.values()]

    @property
    def is_busy(self) -> bool:
        """Whether this node coordinates an undecided transaction."""
        return bool(self._attempts)

    def participants(self, txid: TxnId) -> set[NodeId]:
        """Return the voters that were sent `Prepare` for a transaction, and so may have voted on it.

        The set is empty if the transaction is already decided or has another coordinator.
        """
        attempt = self._attempts.get(txid)
        return attempt.participants if attempt is not None else set()

    def has_waiters(self, full_keys: set[FullKey]) -> bool:
        """Return whether a local task is queued for any of `full_keys`."""
        return self._queue.has_waiters(full_keys)

    def release(self, turn: Turn, full_keys: set[FullKey]) -> None:
        """Free a finished transaction's keys in the local queue and resume the tasks waiting for them.

        For a commit, call this once the outcome is on its way to the voters.
        """
        self._queue.release(full_keys)
        self._wake_waiters(turn, full_keys)

    def begin(self, turn: Turn, task: TxnTask) -> None:
        if len(self._active) >= TXN_TASKS_MAX:
            reply(turn, task.ref, TOO_MANY_TRANSACTIONS)
            return
        active = ActiveTask(task, turn.now.mono_s + task.timeout_s)
        self._active[active] = None
        self._timers.after(turn.now, task.timeout_s, lambda turn: self._time_out(turn, active), coarse=True)
        self._try_start(turn, active)

    def flush_batches(self, turn: Turn) -> bool:
        """Start transactions for the writes batched in this turn. Return whether there were any."""
        if not self._batched:
            return False
        batched, self._batched = self._batched, {}
        self._batched_keys.clear()
        for batch in split_into_batches(batched):
            self._prepare(turn, batch, self._voter_groups_of(batch[0].task), {})
        return True

    # Before an attempt: check that a quorum is reachable and that the preconditions hold

    def _try_start(self, turn: Turn, active: ActiveTask) -> None:
        if active.is_answered:
            return
        joins_batch = is_batchable(active) and active.full_keys <= self._batched_keys
        if not joins_batch and self._queue.enqueue_if_blocked(active, active.full_keys):
            active.has_waited = True
            turn.flush_now()
            return
        if self._is_reconfig_obsolete(active.task):
            # Respond from a timer. Responding now would start the next such task recursively.
            self._timers.after(turn.now, 0.0, lambda turn: self._respond(turn, active, TxnConflicted(())))
            return
        voter_groups = self._voter_groups_of(active.task)
        if not self._has_quorums(turn, voter_groups):
            self._timers.after(
                turn.now, BACKOFF_MAX_S / 10, lambda turn: self._try_start(turn, active), coarse=True
            )
        elif is_batchable(active):
            if turn.now.mono_s >= active.deadline_s:
                return  # `_prepare` would drop the whole batch, and nothing would release its keys
            self._batched[active] = None
            self._batched_keys |= active.full_keys
            self._queue.acquire(active.full_keys)
        elif active.must_read and active.task.checks:
            self._read_then_prepare(turn, active)
        elif (timestamps := self._check_locally(active.task)) is not None:
            self._prepare(turn, [active], voter_groups, timestamps)
        else:
            self._read_then_prepare(turn, active)

    def _check_locally(self, task: TxnTask) -> dict[FullKey, int] | None:
        """Return the local timestamps of a task's checked keys, or None if a check fails locally."""
        timestamps = {}
        for check in task.checks:
            if not check.holds(current := self._local_value(check.full_key)):
                return None
            timestamps[check.full_key] = current.timestamp
        return timestamps

    def _wake_waiters(self, turn: Turn, full_keys: set[FullKey]) -> None:
        """For each of `full_keys`, resume the tasks queued for it until one of them acquires the key."""
        for full_key in sorted(full_keys):
            woken = 0
            while woken < WOKEN_MAX:
                can_share = is_batchable if full_key in self._batched_keys else None
                if (active := self._queue.pop_next(full_key, can_share)) is None:
                    break
                woken += not is_batchable(active)
                self._try_start(turn, active)

    def _read_then_prepare(self, turn: Turn, active: ActiveTask) -> None:
        def done(turn: Turn, result: QuorumResult | None) -> None:
            if active.is_answered or result is None:
                return  # the task has timed out
            values, failed = result.values, result.failed_keys(active.task.checks)
            if failed and result.has_duplicate:
                active.has_duplicate = True  # the read may have seen an earlier attempt of this request
                self._retry_with_backoff(turn, active)
            elif failed:
                self._respond(
                    turn, active, TxnConflicted(tuple((full_key, values[full_key]) for full_key in failed))
                )
            else:
                timestamps = {
                    full_key: value.timestamp for full_key, value in values.items()
                } | result.passed_timestamps
                self._prepare(turn, [active], self._voter_groups_of(active.task), timestamps)

        self._reads.read_checked_keys(
            turn, active.task.checks, active.deadline_s, done, active.task.request_id
        )

    def _voter_groups_of(self, task: TxnTask) -> list[VoterGroup]:
        if task.reconfigures is not None:
            return [task.reconfigures]
        keyspaces = {full_key[0] for full_key in task.full_keys}
        return [(keyspace, self._voter_config.epoch(keyspace)) for keyspace in sorted(keyspaces)]

    def _is_reconfig_obsolete(self, task: TxnTask) -> bool:
        """Return whether `task` is a voter change for voters that have already been replaced."""
        return (
            task.reconfigures is not None
            and self._voter_config.epoch(task.reconfigures[0]) > task.reconfigures[1]
        )

    def _has_quorums(self, turn: Turn, voter_groups: list[VoterGroup]) -> bool:
        return all(self._has_quorum(turn, voter_group) for voter_group in voter_groups)

    def _has_quorum(self, turn: Turn, voter_group: VoterGroup) -> bool:
        if self._quorum_cache[0] is not turn:
            self._quorum_cache = (turn, {})
        if (cached := self._quorum_cache[1].get(voter_group)) is not None:
            return cached
        voters = self._voter_config.voters(voter_group)
        reachable = sum(self._is_reachable(turn, voter) for voter in voters)
        has_quorum = self._quorum_cache[1][voter_group] = len(voters) > 0 and reachable >= majority(
            len(voters)
        )
        return has_quorum

    def _is_reachable(self, turn: Turn, node: NodeId) -> bool:
        return node == self._outbox.me or self._is_peer_reachable(node, turn.now.mono_s)

    def _local_value(self, full_key: FullKey) -> VersionedValue:
        """Return a key's value and timestamp in the local replica. The voters may have a newer version."""
        try:
            newest = self._committed_store.newest(full_key)
        except UnreadableEntry:
            newest = None
        return VersionedValue(newest.hlc, newest.value) if newest is not None else VersionedValue(0, None)

    # Running an attempt

    def _prepare(
        self,
        turn: Turn,
        batch: list[ActiveTask],
        voter_groups: list[VoterGroup],
        timestamps: dict[FullKey, int],
    ) -> None:
        task = merge_tasks(batch)
        if any(turn.now.mono_s >= active.deadline_s for active in batch):
            # This process was paused past the deadline. The client may already have a response from another node.
            return
        self._flush_outcomes()
        offsets = timestamp_offsets(batch)
        key_timestamps = [self._local_value(change.full_key).timestamp for change in task.changes]
        key_timestamps += [active.max_seen_timestamp for active in batch]
        max_timestamp = max([*timestamps.values(), *key_timestamps]) + max(offset for _, offset in offsets)
        self._counter += 1
        txid = TxnId(self._outbox.me, self._run, self._counter)
        timestamp = self._clock.tick_above(max_timestamp, turn.now)
        header = TxnHeader(txid, timestamp, task.request_id, voter_groups, task.reconfigures is not None)
        voters = [self._voter_config.voters(voter_group) for voter_group in voter_groups]
        participants = {
            node for group_voters in voters for node in group_voters if self._is_reachable(turn, node)
        }
        vote_counts = [VoteCount(group_voters, participants) for group_voters in voters]
        attempt = Attempt(batch, task, task.full_keys, header, participants, vote_counts, turn.now.mono_s)
        self._attempts[txid] = attempt
        self._queue.acquire(attempt.full_keys)
        for active in batch:
            active.tries += 1
        ops = build_ops(task, voter_groups, timestamps | overwrite_bases(offsets, timestamp))
        prepare = Prepare(header, ops, self._hold_budget.can_wait(turn.now.mono_s, attempt))
        for node in sorted(participants):
            self._outbox.send(node, prepare)
        timeout_s = self._config.vote_s + self._outbox.transit_s(participants)
        self._timers.after(
            turn.now, timeout_s, lambda turn: self._recover_if_stuck(turn, attempt), coarse=True
        )

    def on_vote(self, turn: Turn, sender: NodeId, step: Vote) -> None:
        self._slow_voters.on_vote(sender, step.txid, turn.now.mono_s)
        match = self._find_attempt(sender, step)
        if match is None:
            return
        attempt, votes = match
        if step.yes:
            votes.yes.add(sender)
        else:
            votes.no[sender] = step
        votes.unavailable.discard(sender)
        self._evaluate_votes(turn, attempt, step.group_index)

    def on_vote_withheld(self, turn: Turn, sender: NodeId, step: LockWait | Abstain) -> None:
        """Stop waiting for a voter that abstains or is waiting for a lock."""
        match = self._find_attempt(sender, step)
        if match is not None and sender not in match[1].yes and sender not in match[1].no:
            match[1].unavailable.add(sender)
            self._evaluate_votes(turn, match[0], step.group_index)

    def on_accepted(self, turn: Turn, sender: NodeId, step: Accepted) -> None:
        match = self._find_attempt(sender, step)
        if match is None or step.ballot != COORDINATOR_BALLOT:
            return
        attempt, votes = match
        votes.accepted.add(sender)
        if len(votes.accepted) >= votes.quorum_size:
            votes.chosen = votes.proposed
            self._finish_if_decided(turn, attempt)

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        """Stop waiting for the votes of a node that has become unreachable."""
        for attempt in list(self._attempts.values()):
            for index, votes in enumerate(attempt.vote_counts):
                if node in votes.voters and node not in votes.yes and node not in votes.no:
                    votes.unavailable.add(node)
                    self._evaluate_votes(turn, attempt, index)

    def on_outcome(self, turn: Turn, header: TxnHeader, committed: bool) -> None:
        """Handle a transaction outcome that this coordinator did not decide itself.

        If the transaction is a local attempt, the attempt ends. If it is another coordinator's commit, local tasks
        with the same request id end.
        """
        attempt = self._attempts.get(header.txid)
        if attempt is not None:
            self._end_attempt(turn, attempt, committed)
            self.release(turn, attempt.full_keys)
        elif committed and header.request_id is not None:
            identity = identity_of(header.request_id)
            for active in [active for active in self._active if active.identity == identity]:
                self._end_duplicate(turn, active, header)

    def _find_attempt(
        self, sender: NodeId, step: Vote | LockWait | Abstain | Accepted
    ) -> tuple[Attempt, VoteCount] | None:
        attempt = self._attempts.get(step.txid)
        if attempt is None or step.group_index >= len(attempt.vote_counts):
            return None
        votes = attempt.vote_counts[step.group_index]
        return (attempt, votes) if sender in votes.voters else None

    def _evaluate_votes(self, turn: Turn, attempt: Attempt, index: int) -> None:
        votes = attempt.vote_counts[index]
        if votes.chosen is None:
            votes.try_decide()  # also during ballot 1, whose proposal cannot contradict the votes
        if votes.chosen is not None:
            self._finish_if_decided(turn, attempt)
        elif votes.proposed is None:
            # Ballot 1 would take about as long as these votes have taken.
            elapsed_s = turn.now.mono_s - attempt.started_s
            patience_s = min(max(elapsed_s, self._config.fast_path_min_s), self._config.fast_path_s)
            deadline_s = turn.now.mono_s + patience_s
            if self._slow_voters.includes(votes.awaited):
                self._propose(turn, attempt, index, deadline_s)
            if votes.proposed is None and (votes.no or len(votes.yes) >= votes.quorum_size):
                self._timers.after(
                    turn.now,
                    patience_s,
                    lambda turn: self._propose(turn, attempt, index, deadline_s),
                    unless=lambda: attempt.header.txid not in self._attempts,
                )

    def _propose(self, turn: Turn, attempt: Attempt, index: int, deadline_s: float) -> None:
        """Send `Accept` at ballot 1 to a voter group if its votes allow a proposal.

        A missing vote is late if it does not come by `deadline_s`.
        """
        votes = attempt.vote_counts[index]
        if attempt.header.txid not in self._attempts or votes.proposed is not None:
            return
        votes.proposed = votes.value_to_propose()
        if votes.proposed is not None:
            self._slow_voters.pass_over(votes.awaited, attempt.header.txid, turn.now.mono_s, deadline_s)
            accept = Accept(attempt.header, index, COORDINATOR_BALLOT, votes.proposed)
            for node in votes.voters:
                if node in attempt.participants:  # other voters would never be sent the outcome
                    self._outbox.send(node, accept)

    def _recover_if_stuck(self, turn: Turn, attempt: Attempt) -> None:
        if attempt.header.txid in self._attempts:
            self._recover(turn, attempt.header)
            self._timers.after(
                turn.now,
                self._config.in_doubt_s + self._outbox.transit_s(attempt.participants),
                lambda turn: self._recover_if_stuck(turn, attempt),
                coarse=True,
            )

    # Ending an attempt

    def abandon(self, turn: Turn, txid: TxnId) -> None:
        """Drop an attempt whose outcome can never be determined, and return `InDoubt` to its clients."""
        attempt = self._attempts.pop(txid, None)
        if attempt is not None:
            for active in attempt.batch:
                self._respond(turn, active, InDoubt(txid))
            self.release(turn, attempt.full_keys)

    def _finish_if_decided(self, turn: Turn, attempt: Attempt) -> None:
        if attempt.outcome is not None and attempt.header.txid in self._attempts:
            self._end_attempt(turn, attempt, attempt.outcome)
            self._on_decided(turn, attempt, attempt.outcome)
            if not attempt.outcome:
                self._wake_waiters(turn, attempt.full_keys)

    def _end_attempt(self, turn: Turn, attempt: Attempt, committed: bool) -> None:
        del self._attempts[attempt.header.txid]
        self._hold_budget.last_attempt_s = turn.now.mono_s - attempt.started_s
        header = attempt.header
        if committed:
            for change in attempt.task.changes:
                if self._local_value(change.full_key).timestamp < header.timestamp:
                    self._committed_store.record(turn, change.full_key, change.value, header.timestamp)
            for active, offset in timestamp_offsets(attempt.batch):
                self._respond(turn, active, TxnCommitted(header.txid, header.timestamp - offset))
            return
        self._queue.release(attempt.full_keys)
        for active in attempt.batch:
            if not active.is_answered:
                self._retry(turn, attempt, active)

    def _retry(self, turn: Turn, attempt: Attempt, active: ActiveTask) -> None:
        if active.reuses_id:
            self._respond(turn, active, REUSED_ID)
            return
        no_votes = [no_vote for votes in attempt.vote_counts for no_vote in votes.no.values()]
        reasons = {no_vote.reason for no_vote in no_votes}
        is_clock_behind = "late" in reasons and turn.now.mono_s - attempt.started_s < SKEW_DETECTION_S
        active.max_seen_timestamp = max(
            [
                active.max_seen_timestamp,
                *(timestamp for no_vote in no_votes for _, timestamp in no_vote.key_timestamps),
            ]
        )
        if "clock" in reasons or is_clock_behind:
            self._respond(turn, active, clock_skew_error(is_behind=is_clock_behind))
            return
        if attempt.has_lost_lease:
            self._respond(turn, active, LeaseLost())
            return
        active.must_read = active.must_read or "conflict" in reasons
        active.has_duplicate = "repeated" in reasons
        if reasons and reasons <= {"conflict", "stale"}:
            self._try_start(turn, active)
        elif "held" in reasons:
            active.count_as_held()
            delay_s = self._hold_budget.retry_delay_s(turn.now.mono_s, attempt, active)
            self._timers.after(turn.now, delay_s, lambda turn: self._try_start(turn, active))
        else:
            self._retry_with_backoff(turn, active)

    def _retry_with_backoff(self, turn: Turn, active: ActiveTask) -> None:
        ceiling_s = min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2 ** min(active.tries, 16))
        delay_s = self._rng.uniform(BACKOFF_MIN_S, max(BACKOFF_MIN_S, ceiling_s))
        self._wake_waiters(turn, active.full_keys)
        self._timers.after(turn.now, delay_s, lambda turn: self._try_start(turn, active))

    def _respond(self, turn: Turn, active: ActiveTask, outcome: Outcome) -> None:
        if not active.is_answered:
            reply(turn, active.task.ref, outcome)
            self._finish_task(turn, active)

    def _end_duplicate(self, turn: Turn, active: ActiveTask, header: TxnHeader) -> None:
        """End a task under whose request id the transaction `header` has committed.

        A different request is refused only once its own attempt has aborted. Voters of other keyspaces may not know
        the id, and could still commit it.
        """
        assert active.task.request_id is not None and header.request_id is not None
        if active.is_answered:
            return
        if not is_reused(active.task.request_id, header.request_id):
            self._respond_to_duplicate(turn, active, header)
        elif any(active in attempt.batch for attempt in self._attempts.values()):
            active.reuses_id = True
        else:
            self._respond(turn, active, REUSED_ID)

    def _respond_to_duplicate(self, turn: Turn, active: ActiveTask, header: TxnHeader) -> None:
        """Report success for a request that was already committed through another node.

        Written values that are missing locally are fetched first, because the client may next read them from this
        node or present this node's session token to another. If that fails, the client is told to retry.
        """
        full_keys = [change.full_key for change in active.task.changes]
        stale_keys = [
            full_key for full_key in full_keys if self._local_value(full_key).timestamp < header.timestamp
        ]

        def done(turn: Turn, result: QuorumResult | None) -> None:
            if result is None:
                reply(turn, active.task.ref, InDoubt(header.txid))
                return
            for full_key, current in result.values.items():
                if self._local_value(full_key).timestamp < current.timestamp:
                    self._committed_store.record(turn, full_key, current.value, current.timestamp)
            reply(turn, active.task.ref, TxnCommitted(header.txid, header.timestamp))

        self._finish_task(turn, active)
        if stale_keys:
            self._reads.read(turn, stale_keys, active.deadline_s, done)
        else:
            reply(turn, active.task.ref, TxnCommitted(header.txid, header.timestamp))

    def _finish_task(self, turn: Turn, active: ActiveTask) -> None:
        active.is_answered = True
        del self._active[active]
        full_keys = active.full_keys
        self._queue.remove(active, full_keys)
        self._wake_waiters(turn, full_keys)

    def _time_out(self, turn: Turn, active: ActiveTask) -> None:
        if active.is_answered:
            return
        in_flight = [a.header.txid for a in self._attempts.values() if active in a.batch]
        if active.has_duplicate:
            self._respond(turn, active, EARLIER_ATTEMPT_IN_DOUBT)
        elif in_flight:
            self._respond(turn, active, InDoubt(in_flight[0]))
        elif (active.tries or active.has_waited) and not self._lacks_quorum(turn, active.task):
            self._respond(turn, active, KEYS_LOCKED)
        else:
            self._respond(
                turn, active, no_majority_error(changes_voters=active.task.reconfigures is not None)
            )

    def _lacks_quorum(self, turn: Turn, task: TxnTask) -> bool:
        """Return whether a task is blocked by missing voters rather than by lock contention.

        That is the case if no majority is reachable, or if a local attempt on one of the task's keys has not
        received votes from a majority within the vote timeout.
        """
        return not self._has_quorums(turn, self._voter_groups_of(task)) or any(
            attempt.lacks_quorum
            and turn.now.mono_s - attempt.started_s
            > self._config.vote_s + self._outbox.transit_s(attempt.participants)
            for attempt in self._attempts.values()
            if task.full_keys & attempt.full_keys
        )
