"""Floors: what replaces the purged tombstones of a keyspace with voters.

On a node whose floor is F, a key without an entry counts as deleted at F. That is true because the node holds every
value that was committed up to F and not deleted since, and because the voters have *closed* F: they commit nothing
more at or before it. A node gets a floor from the voters (commit/closing.py), or with a peer's manifest.

A node has *reached* a floor once it also holds no value that was deleted up to it. The floor of a manifest is adopted
before the removals, and reached after them. If such a node holds a value that another node with that floor lacks, no
purged delete explains the difference: the other node's disk has lost the row.

The surviving value then wins a quorum read, makes its holder vote against a transaction that expects the floor as the
version, and is not removed by a manifest. A manifest removes nothing above the floors that it carries. A repair of
divergence ignores the floor, so that a lost row comes back. A voter abstains on a key that it knows to be damaged,
and on all absent keys once rows have vanished (vanished_rows.py).

Voters that were replaced by force may go on closing timestamps that their successors use. A floor therefore names
its epoch, and does not reach beyond the time at which that epoch was ended by force.
"""

from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from ..clock import floor_at
from ..core.component import Component
from ..core.durability_queue import DurabilityQueue
from ..core.rows import Entry, MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.epochs import Epochs
from ..types import CommitNumber, FullKey
from .messages import Floor

FLOORS_META_KEY = "floors"


class StoredFloors(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a store's floors. Each field is keyed by keyspace.

    `floors` has the floor from each epoch. `closed` has the timestamp that this node has closed as a voter. `reached`
    has the floor up to which this node has applied every delete.
    """

    floors: dict[int, dict[int, int]] = {}
    closed: dict[int, int] = {}
    reached: dict[int, int] = {}


class Floors(Component):
    """The floors of a store. `look_up` returns None only for a key that is known to have no entry."""

    def __init__(self, stored: bytes | None, epochs: Epochs, look_up: Callable[[FullKey], object]) -> None:
        self._epochs, self._look_up = epochs, look_up
        self._durable = msgspec.msgpack.decode(stored, type=StoredFloors) if stored else StoredFloors()
        self._staged = self._durable
        self._in_flight: DurabilityQueue[StoredFloors] = DurabilityQueue()

    @property
    def has_any(self) -> bool:
        return bool(self._staged.floors)

    def of(self, keyspace: int, *, is_durable: bool = False) -> int:
        """Return the floor of a keyspace, or 0 if it has none."""
        by_epoch = (self._durable if is_durable else self._staged).floors.get(keyspace)
        return (
            max(self.capped(Floor(keyspace, *epoch_floor)) for epoch_floor in by_epoch.items())
            if by_epoch
            else 0
        )

    def reached(self, keyspace: int) -> int:
        """Return the timestamp up to which this node has applied every delete in a keyspace."""
        floor = self.of(keyspace)
        return min(floor, self._staged.reached.get(keyspace, floor))

    def capped(self, floor: Floor) -> int:
        """Return the timestamp up to which a floor is valid, given the changes of voters that this node knows."""
        forced = self._epochs.forced_at_ms(floor.keyspace)
        return min([floor.timestamp, *(floor_at(ms) for epoch, ms in forced.items() if epoch > floor.epoch)])

    def closed(self, keyspace: int, epoch: int) -> int:
        """Return the timestamp that a transaction must exceed to get this node's vote in an epoch."""
        promised = self._staged.closed.get(keyspace, 0)
        if not (forced := self._epochs.forced_at_ms(keyspace)):
            return promised
        return max(
            [promised, *(floor_at(ms) for forced_epoch, ms in forced.items() if forced_epoch <= epoch)]
        )

    def covers(self, full_key: FullKey, timestamp: int) -> bool:
        """Return whether a write to a key at `timestamp` is at or below the floor, and may have been deleted since.

        If the key has an entry, the result is False, but only once the floor is reached. Until then, a manifest may
        be about to remove that entry.
        """
        if timestamp > self.of(full_key[0]):
            return False
        return timestamp > self.reached(full_key[0]) or self._look_up(full_key) is None

    def covers_any(self, entries: Iterable[Entry]) -> bool:
        return self.has_any and any(self.covers((entry.keyspace, entry.key), entry.hlc) for entry in entries)

    def describe(self) -> tuple[Floor, ...]:
        """Return the durable floor and the current epoch of each keyspace that has a floor or was forced."""
        forced = (
            keyspace for keyspace, _ in self._epochs.reconfigured() if self._epochs.forced_at_ms(keyspace)
        )
        return tuple(
            Floor(keyspace, self._epochs.current(keyspace), self.of(keyspace, is_durable=True))
            for keyspace in sorted({*self._durable.floors, *forced})
        )

    def may_be_too_high(self, described: Iterable[Floor]) -> bool:
        """Return whether a peer knows later voters, which may have been forced, of a keyspace with a floor."""
        return any(
            floor.epoch > self._epochs.current(floor.keyspace) and self.of(floor.keyspace)
            for floor in described
        )

    def raise_to(
        self, turn: Turn, keyspace: int, epoch: int, timestamp: int, *, is_reached: bool = True
    ) -> None:
        """Adopt a floor. The values that it stands for must be durable or staged."""
        floor = self.capped(Floor(keyspace, epoch, timestamp))
        floors, reached = self._staged.floors, self.reached(keyspace)
        if floor > self.of(keyspace):
            later = {
                later_epoch: old
                for later_epoch, old in floors.get(keyspace, {}).items()
                if later_epoch > epoch
            }
            floors = floors | {keyspace: later | {epoch: timestamp}}
        if floor > reached:
            all_reached = self._staged.reached | {keyspace: floor if is_reached else reached}
            self._store(turn, replace(self._staged, floors=floors, reached=all_reached))

    def close(self, turn: Turn, keyspace: int, timestamp: int) -> bool:
        """Promise to vote for nothing at or before `timestamp`. Return whether that has staged a row."""
        if is_higher := timestamp > self._staged.closed.get(keyspace, 0):
            self._store(turn, replace(self._staged, closed=self._staged.closed | {keyspace: timestamp}))
        return is_higher

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        for stored in self._in_flight.on_durable(commit_number):
            self._durable = stored

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._in_flight.on_commit_failed()
        self._staged = self._durable

    def _store(self, turn: Turn, stored: StoredFloors) -> None:
        self._staged = stored
        turn.stage(MetaRow(FLOORS_META_KEY, msgspec.msgpack.encode(self._staged)))
        self._in_flight.stage(turn.commit_number)
        self._in_flight.put([self._staged])
