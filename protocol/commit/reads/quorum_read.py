"""Linearizable quorum reads, which return the newest version held by a majority of the voters.

A voter responds for a key only when no in-doubt transaction writes to that key. Every commit has a majority of YES
votes, so any majority includes a voter that has either applied the commit, or still holds its lock and delays its
response. A read therefore reflects every commit that was acknowledged before the read began.

No write-back phase is needed. A value that any voter has applied is already decided, and every later majority
encounters either the value or its lock.

A witness purges a tombstone once the full voters have it, which they may not have had when they responded. If a
witness has no entry for a key, the other voters are therefore asked again.

A voter reports a key without an entry as deleted at its floor, which is false if its disk has lost the row. If
another voter has an earlier value, the key is *disputed*. The value wins if its holder has reached that floor too,
or if a majority holds a value. The floor wins only after the remaining voters have had time to respond.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from math import inf
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from ...clock import is_floor
from ...config import Config
from ...core.effects import Reply
from ...core.turn import Turn
from ...errors import RequestError
from ...limits import COMMIT_STEPS_BYTES_MAX, READ_UNPACED_BYTES_MAX, READS_WAITING_MAX, SCAN_BYTES_MAX
from ...types import FullKey, NodeId
from ..interfaces import CommittedStore, Timers, UnreadableEntry, VoterConfig
from ..messages import ReadRequest, ReadResponse
from ..outbox import StepOutbox
from ..request_types import KeyCheck, ReadSnapshot, ReadTask, VersionedValue
from ..transaction import VoterGroup, majority
from .flow_control import ReadWindow, VoterBacklog

if TYPE_CHECKING:
    from random import Random


class QuorumResult(msgspec.Struct, frozen=True):
    """The newest values that a majority of the voters holds for the keys of a read.

    `has_duplicate` is set if one of those voters has a transaction with the reader's request id.
    """

    values: dict[FullKey, VersionedValue]
    has_duplicate: bool = False
    is_too_large: bool = False
    """Whether the read was aborted because its values exceeded its byte limit. If so, `values` is incomplete."""
    passed_timestamps: dict[FullKey, int] = {}
    """The timestamps of keys that passed their checks and were omitted from `values` to save memory."""

    def failed_keys(self, checks: Iterable[KeyCheck]) -> list[FullKey]:
        """Return the keys of those `checks` that the values in this result do not satisfy."""
        return [
            check.full_key
            for check in checks
            if check.full_key in self.values and not check.holds(self.values[check.full_key])
        ]


ReadCallback = Callable[[Turn, QuorumResult | None], None]

_timestamp_of = itemgetter(0)

ADMIT_DELAY_S = 0.001
"""The delay before waiting reads may use the flow control capacity that a response has freed."""

NO_MAJORITY = RequestError(
    "unavailable",
    "no majority of the keyspace's voters responded in time",
    "peernode health lists the missing voters and suggests a fix",
    retryable=True,
)
SNAPSHOT_TOO_LARGE = RequestError(
    "too_large",
    f"the snapshot has more than {SCAN_BYTES_MAX} bytes, which is the limit",
    "ask for fewer keys",
)
TOO_MANY_READS = RequestError(
    "overloaded",
    "too many reads from the voters are waiting on this node",
    "send fewer reads at a time",
    retryable=True,
)
SNAPSHOT_UNSTABLE = RequestError(
    "timeout",
    "could not read a consistent snapshot: the keys kept changing between reads",
    "ask for fewer keys at a time",
    retryable=True,
)


class GroupRead(msgspec.Struct, eq=False):
    """The part of a quorum read that goes to one voter group, and the responses received so far."""

    request: ReadRequest
    voters: tuple[NodeId, ...]
    parent: PendingQuorumRead
    responses: dict[NodeId, ReadResponse] = {}
    earlier: dict[NodeId, ReadResponse] = {}
    """The responses of witnesses that had arrived before this request was sent."""
    is_disputed: bool = False
    """Whether a majority has responded, and the read waits for the other voters because of a disputed key."""

    def newest(self, index: int) -> tuple[VersionedValue, bool]:
        """Return the version of the key at `index` that the responses show, and whether it is still disputed."""
        responses = self.responses.values()
        timestamp, value = max((response.values[index] for response in responses), key=_timestamp_of)
        if value is not None or not is_floor(timestamp):
            return VersionedValue(timestamp, value), False
        holders = [response for response in responses if response.values[index][1] is not None]
        if len(holders) >= majority(len(self.voters)) or any(
            response.reached_floor >= timestamp for response in holders
        ):
            return VersionedValue(
                *max((response.values[index] for response in holders), key=_timestamp_of)
            ), False
        return VersionedValue(timestamp, None), bool(holders)


class PendingQuorumRead(msgspec.Struct, eq=False):
    """A quorum read in progress, which may span several voter groups.

    `open` holds the ids of its incomplete `GroupRead`s, and `values` the results so far.
    """

    deadline_s: float
    request_id: bytes | None
    on_done: ReadCallback
    bytes_left: float
    has_duplicate: bool = False
    outstanding: set[int] = set()
    values: dict[FullKey, VersionedValue] = {}
    checks: dict[FullKey, list[KeyCheck]] = {}
    passed_timestamps: dict[FullKey, int] = {}

    def add(self, full_key: FullKey, versioned: VersionedValue) -> None:
        size = len(versioned.value or b"")
        if (
            size > self.bytes_left
            and full_key in self.checks
            and all(check.holds(versioned) for check in self.checks[full_key])
        ):
            self.passed_timestamps[full_key] = versioned.timestamp
        else:
            self.values[full_key] = versioned
            self.bytes_left -= size

    @property
    def result(self) -> QuorumResult:
        return QuorumResult(self.values, self.has_duplicate, self.bytes_left < 0, self.passed_timestamps)


class QuorumReader:
    """Performs this node's quorum reads: sends requests to the voters and merges their responses."""

    def __init__(
        self,
        config: Config,
        committed_store: CommittedStore,
        voter_config: VoterConfig,
        outbox: StepOutbox,
        timers: Timers,
        rng: Random,
    ) -> None:
        self._config = config
        self._voter_config = voter_config
        self._outbox = outbox
        self._timers = timers
        self._committed_store = committed_store
        self._last_read_id = rng.getrandbits(62)
        """The id of the most recent read request.

        It starts at a random value, because voters may still respond to requests from before a restart.
        """
        self._group_reads: dict[int, GroupRead] = {}
        self._windows: dict[int, ReadWindow] = defaultdict(ReadWindow)
        self._backlogs: dict[NodeId, VoterBacklog] = defaultdict(VoterBacklog)
        self._admit_scheduled: set[int] = set()
        """Keyspaces for which a timer is set to send the reads that are waiting for flow control."""

    def __len__(self) -> int:
        return len(self._group_reads)

    def snapshot(self, turn: Turn, task: ReadTask) -> None:
        """Read the newest committed values of a task's keys and respond to the client.

        A multi-key read is repeated until two consecutive results are equal (a double collect), which proves that
        all the values were current at the same moment.
        """
        if len(self._group_reads) >= READS_WAITING_MAX:
            turn.emit(Reply(task.ref, TOO_MANY_READS))
        else:
            self._read_until_stable(turn, task, turn.now.mono_s + task.timeout_s, None)

    def read(
        self, turn: Turn, full_keys: Iterable[FullKey], deadline_s: float, on_done: ReadCallback
    ) -> None:
        """Read `full_keys` from a majority of their voters.

        `on_done` is called once, with the result, or with None if no majority responded by `deadline_s`.
        """
        self._begin(turn, full_keys, PendingQuorumRead(deadline_s, None, on_done, inf))

    def read_checked_keys(
        self,
        turn: Turn,
        checks: Iterable[KeyCheck],
        deadline_s: float,
        on_done: ReadCallback,
        request_id: bytes | None = None,
    ) -> None:
        """Read the keys of a transaction's checks from a majority of their voters, like `read`.

        Once the values exceed the byte limit, those that pass their checks are discarded, and the read stops at the
        first failed check.
        """
        pending = PendingQuorumRead(deadline_s, request_id, on_done, SCAN_BYTES_MAX)
        for check in checks:
            pending.checks.setdefault(check.full_key, []).append(check)
        self._begin(turn, sorted(pending.checks), pending)

    def _begin(
        self,
        turn: Turn,
        full_keys: Iterable[FullKey],
        pending: PendingQuorumRead,
        *,
        is_continuation: bool = False,
    ) -> None:
        keys_by_group: dict[VoterGroup, list[bytes]] = {}
        for keyspace, key in full_keys:
            keys_by_group.setdefault((keyspace, self._voter_config.epoch(keyspace)), []).append(key)
        for voter_group, keys in keys_by_group.items():
            self._start_group_read(turn, voter_group, keys, pending, is_continuation=is_continuation)

    def on_read_response(self, turn: Turn, sender: NodeId, step: ReadResponse) -> None:
        if sender in self._backlogs:
            self._backlogs[sender].remove(step.read_id)
        group_read = self._group_reads.get(step.read_id)
        if group_read is None or sender not in group_read.voters or not step.values:
            return
        group_read.responses[sender] = step
        if len(group_read.responses) < majority(len(group_read.voters)):
            return
        lacking = {
            voter: response for voter, response in group_read.responses.items() if response.lacks_deletes
        }
        if lacking.keys() <= group_read.earlier.keys():
            self._complete_group_read(turn, group_read)
        else:
            read = group_read.request
            self._remove(turn, group_read)
            self._start_group_read(
                turn, read.voter_group, read.keys, group_read.parent, is_continuation=True, earlier=lacking
            )

    def _read_until_stable(
        self, turn: Turn, task: ReadTask, deadline_s: float, previous: dict[FullKey, VersionedValue] | None
    ) -> None:
        """Run one pass of a snapshot read, and repeat a multi-key read until it matches the previous pass.

        `previous` holds the values of the preceding pass, or is None for the first.
        """

        def done(turn: Turn, result: QuorumResult | None) -> None:
            if result is None and self._is_congested(task, deadline_s - task.timeout_s / 2):
                turn.emit(Reply(task.ref, TOO_MANY_READS))
            elif result is None:
                turn.emit(Reply(task.ref, NO_MAJORITY if previous is None else SNAPSHOT_UNSTABLE))
            elif result.is_too_large:
                turn.emit(Reply(task.ref, SNAPSHOT_TOO_LARGE))
            elif len(task.full_keys) == 1 or result.values == previous:
                turn.emit(Reply(task.ref, ReadSnapshot(result.values)))
            else:
                self._read_until_stable(turn, task, deadline_s, result.values)

        pending = PendingQuorumRead(deadline_s, None, done, SCAN_BYTES_MAX)
        self._begin(turn, task.full_keys, pending, is_continuation=previous is not None)

    def _is_congested(self, task: ReadTask, since_s: float) -> bool:
        """Return whether a read's timeout is due to local flow control rather than missing voters.

        That is assumed if one of its keyspaces still has queued reads although a majority has responded since
        `since_s`.
        """
        windows = filter(None, (self._windows.get(keyspace) for keyspace, _ in task.full_keys))
        return any(window.waiting and window.last_quorum_s > since_s for window in windows)

    def _expected_bytes(self, keyspace: int, keys: list[bytes]) -> int:
        """Estimate the size of a voter's response from the sizes of the values in the local replica."""
        size = 0
        for key in keys:
            try:
                entry = self._committed_store.newest((keyspace, key))
            except UnreadableEntry:
                continue
            size += len(entry.value or b"") if entry is not None else 0
            if size >= COMMIT_STEPS_BYTES_MAX:
                return COMMIT_STEPS_BYTES_MAX
        return size

    def _start_group_read(
        self,
        turn: Turn,
        voter_group: VoterGroup,
        keys: list[bytes],
        pending: PendingQuorumRead,
        *,
        is_continuation: bool,
        earlier: dict[NodeId, ReadResponse] | None = None,
    ) -> None:
        self._last_read_id += 1
        read = ReadRequest(self._last_read_id, voter_group, keys, pending.request_id)
        group_read = GroupRead(read, self._voter_config.voters(voter_group), pending)
        if earlier:
            group_read.earlier, group_read.responses = earlier, dict(earlier)
        self._group_reads[self._last_read_id] = group_read
        pending.outstanding.add(self._last_read_id)
        if (size := self._expected_bytes(voter_group[0], keys)) > READ_UNPACED_BYTES_MAX:
            self._windows[voter_group[0]].add(read.read_id, size, at_front=is_continuation)
        self._send_with_retry(turn, group_read)
        self._admit(turn, voter_group[0])

    def _admit(self, turn: Turn, keyspace: int) -> None:
        """Send those waiting reads of a keyspace that now fit into its flow control window."""
        if (window := self._windows.get(keyspace)) is None:
            return
        for read_id in window.admit(turn.now.mono_s):
            self._send_to_pending_voters(turn, self._group_reads[read_id])
        if window.has_freed_space:
            self._schedule_admit(turn, keyspace)

    def _schedule_admit(self, turn: Turn, keyspace: int) -> None:
        def admit(turn: Turn) -> None:
            self._admit_scheduled.discard(keyspace)
            self._admit(turn, keyspace)

        if keyspace not in self._admit_scheduled:
            self._admit_scheduled.add(keyspace)
            self._timers.after(turn.now, ADMIT_DELAY_S, admit)

    def _send_to_pending_voters(self, turn: Turn, group_read: GroupRead) -> None:
        read_id, window = group_read.request.read_id, self._windows.get(group_read.request.voter_group[0])
        for voter in group_read.voters:
            if voter in group_read.responses:
                continue
            if window is None or window.try_reserve(read_id, self._backlogs[voter], turn.now.mono_s):
                self._outbox.send(voter, group_read.request)

    def _remove(self, turn: Turn, group_read: GroupRead) -> None:
        read_id, keyspace = group_read.request.read_id, group_read.request.voter_group[0]
        del self._group_reads[read_id]
        group_read.parent.outstanding.discard(read_id)
        if (window := self._windows.get(keyspace)) is not None:
            window.remove(read_id, turn.now.mono_s)
            if window.has_freed_space:
                self._schedule_admit(turn, keyspace)

    def _send_with_retry(self, turn: Turn, group_read: GroupRead) -> None:
        """Send a read to the voters that have not responded, and repeat periodically until its deadline."""
        pending, read_id = group_read.parent, group_read.request.read_id
        if read_id not in self._group_reads:
            return
        if turn.now.mono_s >= pending.deadline_s:
            self._abort(turn, pending)
            return
        epoch = self._voter_config.epoch(group_read.request.voter_group[0])
        if epoch != group_read.request.voter_group[1]:
            # The voters have been replaced, and the old ones no longer respond to reads.
            self._restart_in_epoch(turn, group_read, epoch)
            return
        self._send_to_pending_voters(turn, group_read)
        retry_s = self._config.read_retry_s + self._outbox.transit_s(group_read.voters)
        delay_s = min(retry_s, pending.deadline_s - turn.now.mono_s)
        self._timers.after(
            turn.now, delay_s, lambda turn: self._send_with_retry(turn, group_read), coarse=True
        )

    def _restart_in_epoch(self, turn: Turn, group_read: GroupRead, epoch: int) -> None:
        read, pending = group_read.request, group_read.parent
        self._remove(turn, group_read)
        self._start_group_read(turn, (read.voter_group[0], epoch), read.keys, pending, is_continuation=True)

    def _abort(self, turn: Turn, pending: PendingQuorumRead, result: QuorumResult | None = None) -> None:
        for read_id in sorted(pending.outstanding):
            self._remove(turn, self._group_reads[read_id])
        pending.on_done(turn, result)

    def _await_other_voters(self, turn: Turn, group_read: GroupRead) -> None:
        def give_up(turn: Turn) -> None:
            if group_read.request.read_id in self._group_reads:
                self._complete_group_read(turn, group_read, may_wait=False)

        if not group_read.is_disputed:
            group_read.is_disputed = True
            delay_s = min(self._config.read_retry_s, (group_read.parent.deadline_s - turn.now.mono_s) / 2)
            self._timers.after(turn.now, delay_s, give_up)

    def _complete_group_read(self, turn: Turn, group_read: GroupRead, *, may_wait: bool = True) -> None:
        read, pending = group_read.request, group_read.parent
        responses = group_read.responses.values()
        key_count = min(len(read.keys), *(len(response.values) for response in responses))
        versions = [group_read.newest(index) for index in range(key_count)]
        if may_wait and len(responses) < len(group_read.voters) and any(disputed for _, disputed in versions):
            self._await_other_voters(turn, group_read)
            return
        self._remove(turn, group_read)
        if (window := self._windows.get(read.voter_group[0])) is not None:
            window.last_quorum_s = turn.now.mono_s
        pending.has_duplicate = pending.has_duplicate or any(response.has_duplicate for response in responses)
        for key, (versioned, _) in zip(read.keys, versions, strict=False):
            pending.add((read.voter_group[0], key), versioned)
            if pending.bytes_left < 0:
                self._abort(turn, pending, pending.result)
                return
        if 0 < key_count < len(read.keys):
            self._start_group_read(
                turn, read.voter_group, read.keys[key_count:], pending, is_continuation=True
            )
        if not pending.outstanding:
            pending.on_done(turn, pending.result)
