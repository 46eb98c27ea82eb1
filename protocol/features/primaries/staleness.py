"""Computes an upper bound on the staleness of the local replica of a keyspace with a primary.

The node sends the primary a read index request. The primary then confirms its lease with a majority of the voters,
and responds with its version vector. A replica that covers this vector has every write that was acknowledged to a
client before the request was sent. The lag is therefore at most the time since the request. It is measured on a
single node's clock, which may be slow, and holds whatever the message delays were.
"""

from collections import deque
from math import ceil

from ...commit.interfaces import CommittedStore
from ...limits import CLOCK_SLEW_MAX
from ...types import Instant
from ...wire.fields import Heads

PENDING_READ_INDEXES_MAX = 8
"""The maximum number of version vectors from a keyspace's primary that are queued until the local replica covers
them. When the queue is full the newest is replaced, because the oldest will be covered first.
"""


class Staleness:
    """Tracks, for each keyspace, the latest time as of which the local replica has every commit.

    Times come from a clock that keeps running while the machine is suspended.
    """

    def __init__(self, committed_store: CommittedStore) -> None:
        self._committed_store = committed_store
        self._current_as_of_s: dict[int, float] = {}
        self._last_contact_s: dict[int, float] = {}
        self._pending: dict[int, deque[tuple[float, Heads]]] = {}

    def lag_ms(self, keyspace: int, now: Instant) -> int | None:
        """Return an upper bound on the local replica's lag for a keyspace, or None if there is none yet."""
        as_of_s = self._current_as_of_s.get(keyspace)
        return None if as_of_s is None else max(0, ceil((now.mono_s - as_of_s) * 1000 / (1 - CLOCK_SLEW_MAX)))

    def silence_s(self, keyspace: int, now: Instant) -> float:
        """Return the seconds since the primary of a keyspace was last known to be working.

        The time counts from the sending of the last request that the primary responded to, or from `start_timing`.
        It is 0 while the primary is not polled.
        """
        return now.mono_s - self._last_contact_s.get(keyspace, now.mono_s)

    def start_timing(self, keyspace: int, now: Instant) -> None:
        self._last_contact_s.setdefault(keyspace, now.mono_s)

    def stop_timing(self, keyspace: int) -> None:
        self._last_contact_s.pop(keyspace, None)

    def reset_silence(self, keyspace: int, now: Instant) -> None:
        """Restart the silence timer of a keyspace, so that a new primary gets the full timeout to respond."""
        self._on_contact(keyspace, now.mono_s)

    def _on_contact(self, keyspace: int, at_s: float) -> None:
        if keyspace in self._last_contact_s:
            self._last_contact_s[keyspace] = max(at_s, self._last_contact_s[keyspace])

    def on_lease_confirmed(self, keyspace: int, requested_s: float) -> None:
        """Record that this node was confirmed as primary, so its replica is current as of `requested_s`."""
        self._on_contact(keyspace, requested_s)
        self._current_as_of_s[keyspace] = max(requested_s, self._current_as_of_s.get(keyspace, requested_s))

    def on_read_index(self, keyspace: int, requested_s: float, heads: Heads) -> None:
        """Record the version vector that the primary returned for a request sent at `requested_s`."""
        self._on_contact(keyspace, requested_s)
        waiting = self._pending.setdefault(keyspace, deque())
        if len(waiting) == PENDING_READ_INDEXES_MAX:
            waiting.pop()
        waiting.append((requested_s, heads))
        self.advance()

    def on_commit_failed(self) -> None:
        """Discard all lag bounds after a failed disk commit, because a primary's bound counts staged rows."""
        self._current_as_of_s.clear()

    def advance(self) -> None:
        """Tighten the lag bounds using the primaries' queued version vectors that are now covered locally."""
        for keyspace, waiting in list(self._pending.items()):
            while waiting and self._committed_store.covers(waiting[0][1]):
                requested_s, _ = waiting.popleft()
                self._current_as_of_s[keyspace] = max(
                    requested_s, self._current_as_of_s.get(keyspace, requested_s)
                )
            if not waiting:
                del self._pending[keyspace]
