"""The interfaces through which transactions use the node: committed values, voter sets and timers."""

from collections.abc import Callable
from heapq import heappop, heappush
from math import floor, inf
from typing import Protocol

from ..core.rows import Entry
from ..core.turn import Turn
from ..types import FullKey, Instant, NodeId
from ..wire.fields import Heads
from .transaction import VoterGroup

COARSE_TIMER_S = 0.05
"""The granularity of timers that matter only after a failure.

Their deadlines are rounded up to it so that many fire in one wake-up; most have nothing left to do by then.
"""


StorageCheck = Callable[[int, bytes | None], bool]
"""Returns whether this node cannot store a value of a keyspace, because it lacks the space or the value's blob."""


class UnreadableEntry(Exception):
    """Raised when a key's stored entry is corrupt. Callers must not treat the key as absent."""


class FloorStore(Protocol):
    """The interface to this node's floors and closed timestamps. See replica/floors.py."""

    def of(self, keyspace: int) -> int: ...
    def covers(self, full_key: FullKey, timestamp: int) -> bool: ...
    def reached(self, keyspace: int) -> int: ...
    def raise_to(self, turn: Turn, keyspace: int, epoch: int, timestamp: int) -> None: ...
    def closed(self, keyspace: int, epoch: int) -> int: ...
    def close(self, turn: Turn, keyspace: int, timestamp: int) -> bool: ...


class CommittedStore(Protocol):
    """The interface to committed values, which are stored as entries of the local replica."""

    @property
    def floors(self) -> FloorStore: ...

    def newest(self, full_key: FullKey) -> Entry | None:
        """Return a key's newest entry, whether durable or staged, including a tombstone.

        Returns None if the key has no entry. Raises `UnreadableEntry` if the entry is corrupt.
        """
        ...

    def record(self, turn: Turn, full_key: FullKey, value: bytes | None, timestamp: int) -> None:
        """Stage a committed value as an entry authored by this node. It replicates like any other entry."""
        ...

    def heads(self) -> Heads:
        """Return the local version vector as it will be once all staged entries are durable."""
        ...

    def uncovered_entries(self, keyspace: int) -> list[Entry] | None:
        """Return the local entries of a keyspace that the version vector from `heads()` does not cover.

        Returns None if there are too many to send in one message.
        """
        ...

    def purges_tombstones(self, keyspace: int) -> bool:
        """Return whether any node has enabled tombstone GC for a keyspace."""
        ...

    def covers(self, heads: Heads) -> bool:
        """Return whether the local replica durably covers every entry in the version vector `heads`."""
        ...


class VoterConfig(Protocol):
    """The interface to the voter sets of each keyspace and epoch. See reconfig/voter_sets.py."""

    def epoch(self, keyspace: int) -> int:
        """Return the current epoch (voter configuration number) of a keyspace."""
        ...

    def voters(self, voter_group: VoterGroup) -> tuple[NodeId, ...]:
        """Return the node ids of a group's voters in a stable order, or () if the group is unknown."""
        ...

    def is_active_voter(self, voter_group: VoterGroup) -> bool:
        """Return whether this node may vote in a group: it is a configured voter and has caught up."""
        ...

    def is_configured_voter(self, voter_group: VoterGroup) -> bool:
        """Return whether this node is listed as a voter of a group and has lost none of its promises."""
        ...

    def pending_groups(self) -> list[VoterGroup]:
        """Return the current voter groups in which this node needs a state transfer before it can vote."""
        ...

    def is_forced(self, voter_group: VoterGroup) -> bool:
        """Return whether a group's voters were installed by force, without the previous voters' consent."""
        ...

    @property
    def has_abandoned_groups(self) -> bool:
        """Whether the voters of any group have been replaced by force (see `is_abandoned`)."""
        ...

    def is_active_in_later_epoch(self, voter_group: VoterGroup) -> bool:
        """Return whether this node is an active voter in a later epoch of the group's keyspace.

        If so, it has every transaction that committed in `voter_group`.
        """
        ...

    def replacements(self, voter_group: VoterGroup) -> tuple[NodeId, ...]:
        """Return the keyspace's current voters if the epoch of `voter_group` has ended, otherwise ()."""
        ...

    def lost_voters(self, voter_group: VoterGroup) -> set[NodeId]:
        """Return the earlier voters that were declared lost when `voter_group` was installed by force.

        The set is empty if the group was not installed by force.
        """
        ...

    def is_abandoned(self, voter_group: VoterGroup) -> bool:
        """Return whether a group was replaced by force, so its in-doubt transactions cannot be resolved."""
        ...

    def activate(self, turn: Turn, voter_group: VoterGroup) -> None:
        """Record that the state transfer for a group is complete. This node may vote once that is durable."""
        ...


class Timers:
    """A queue of scheduled callbacks. Each callback must check for itself whether it is still needed."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Callable[[Turn], None], Callable[[], bool]]] = []
        self._counter = 0

    @property
    def deadline_s(self) -> float:
        while self._heap and self._heap[0][3]():
            heappop(self._heap)
        return self._heap[0][0] if self._heap else inf

    def after(
        self,
        now: Instant,
        delay_s: float,
        callback: Callable[[Turn], None],
        *,
        coarse: bool = False,
        unless: Callable[[], bool] = lambda: False,
    ) -> None:
        """Schedule `callback` to run after `delay_s` seconds.

        `coarse` rounds the deadline up to a multiple of `COARSE_TIMER_S`. If `unless()` becomes true, the timer may
        be discarded, so that it does not wake the node needlessly.
        """
        due_s = now.mono_s + delay_s
        if coarse:
            due_s = (floor(due_s / COARSE_TIMER_S) + 1) * COARSE_TIMER_S  # always later than now
        self._counter += 1
        heappush(self._heap, (due_s, self._counter, callback, unless))

    def fire(self, turn: Turn) -> None:
        """Run all callbacks whose deadline has passed."""
        while self._heap and self._heap[0][0] <= turn.now.mono_s:
            heappop(self._heap)[2](turn)
