"""Tests of a replica's upper bound on how far it lags the primary."""

from math import ceil

from peernode.protocol.core.rows import Entry
from peernode.protocol.core.turn import Turn
from peernode.protocol.features.primaries.staleness import PENDING_READ_INDEXES_MAX, Staleness
from peernode.protocol.types import FullKey, Instant, NodeId
from peernode.protocol.wire.fields import Heads

STOCK = 7
PRIMARY = NodeId(bytes(32))


class FakeStore:
    """A replica that has all of the primary's entries up to the sequence number `head`."""

    head = 0

    def covers(self, heads: Heads) -> bool:
        return all(head <= self.head for _, _, head in heads)

    def newest(self, full_key: FullKey) -> Entry | None:
        raise NotImplementedError

    def record(self, turn: Turn, full_key: FullKey, value: bytes | None, timestamp: int) -> None:
        raise NotImplementedError

    def heads(self) -> Heads:
        raise NotImplementedError

    def uncovered_entries(self, keyspace: int) -> list[Entry] | None:
        raise NotImplementedError


def at(seconds: float, slept_s: float = 0.0, wall_ms: int = 0) -> Instant:
    return Instant(seconds + slept_s, wall_ms)


def up_to(head: int) -> Heads:
    return [(PRIMARY, 1, head)]


def test_lag_is_measured_from_the_request() -> None:
    """Lag counts from when a read index was requested, not received. Before the first response it is unknown."""
    staleness = Staleness(FakeStore())
    assert staleness.lag_ms(STOCK, at(100.0)) is None

    staleness.on_read_index(STOCK, 100.0, up_to(0))

    assert staleness.lag_ms(STOCK, at(103.0)) == 3338  # 3 s on a clock that is 10.1% slow


def test_read_index_counts_once_replica_has_caught_up() -> None:
    """Until a replica reaches a new read index, its lag is based on the last one that it did reach."""
    store = FakeStore()
    staleness = Staleness(store)
    staleness.on_read_index(STOCK, 100.0, up_to(0))
    staleness.on_read_index(STOCK, 101.0, up_to(5))
    assert staleness.lag_ms(STOCK, at(102.0)) == 2225

    store.head = 5
    staleness.advance()

    assert staleness.lag_ms(STOCK, at(102.0)) == 1113


def test_constantly_lagging_replica_still_makes_progress() -> None:
    """The oldest pending read indexes are kept, because under constant writes the newest are never reached."""
    store = FakeStore()
    staleness = Staleness(store)
    for second in range(3 * PENDING_READ_INDEXES_MAX):
        staleness.on_read_index(STOCK, float(second), up_to(second))

    store.head = PENDING_READ_INDEXES_MAX - 2
    staleness.advance()

    assert staleness.lag_ms(STOCK, at(30.0)) == ceil((30 - store.head) * 1000 / 0.899)


def test_lag_includes_suspend_and_ignores_wall_clock() -> None:
    """Time spent suspended adds to a replica's lag. The wall clock has no effect on it."""
    staleness = Staleness(FakeStore())
    staleness.on_read_index(STOCK, 100.0, up_to(0))

    assert staleness.lag_ms(STOCK, at(101.0, slept_s=3600.0, wall_ms=-5)) == 4_005_562


def test_failed_commit_makes_lag_unknown() -> None:
    """A primary's zero lag relies on its staged entries, so it no longer holds after a failed commit."""
    staleness = Staleness(FakeStore())
    staleness.on_lease_confirmed(STOCK, 100.0)
    assert staleness.lag_ms(STOCK, at(100.0)) == 0

    staleness.on_commit_failed()

    assert staleness.lag_ms(STOCK, at(100.0)) is None
