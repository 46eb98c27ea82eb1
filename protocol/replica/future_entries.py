"""Defers the entries whose timestamps lie in the future, so that one wrong clock cannot override later writes."""

from __future__ import annotations

import msgspec

from ..clock import HybridClock
from ..core.rows import Entry
from ..core.turn import Turn
from ..keyspaces.index import Keyspaces
from ..types import Instant, node_text
from .retractions import Retractions
from .store import Origin


class FutureEntries:
    """Decides whether an entry's timestamp allows merging it, and tracks the writers whose entries must wait."""

    def __init__(self, clock: HybridClock, keyspaces: Keyspaces, retractions: Retractions) -> None:
        self._clock = clock
        self._keyspaces = keyspaces
        self._retractions = retractions
        self.deferred: dict[Origin, Entry] = {}
        """For each origin, the first entry (without its value) whose timestamp is too far in the future to merge.

        The version vector covers neither that entry nor any later one.
        """

    def admit(self, turn: Turn, origin: Origin, entries: list[Entry]) -> list[Entry]:
        """Return a peer's entries up to the first with a future timestamp, and advance the clock past them."""
        clock = self._clock
        plausible_hlc = 0 if self._retractions.has_any else clock.max_acceptable(turn.now)
        for index, entry in enumerate(entries):
            if clock.last < entry.hlc <= plausible_hlc:
                clock.last = entry.hlc
            elif entry.hlc > plausible_hlc and not self.is_mergeable(entry, turn.now):
                self.defer(turn, origin, entry)
                return entries[:index]  # the author's later entries are even further in the future
        return entries

    def release_deferred(self, now: Instant) -> bool:
        """Stop deferring the entries whose timestamps are no longer in the future.

        Return whether there were any. The caller must then pull them again.
        """
        due = [origin for origin, entry in self.deferred.items() if self.is_mergeable(entry, now)]
        for origin in due:
            del self.deferred[origin]
        return bool(due)

    def is_mergeable(self, entry: Entry, now: Instant) -> bool:
        """Return whether the timestamp of `entry` allows merging it now, and advance the clock to it.

        An entry with a future timestamp does not advance the clock. It must wait unless it is retracted or was
        committed by voters, who give the key's next value a later timestamp anyway.
        """
        is_harmless = self._retractions.is_retracted(entry) or self._clock.try_observe(entry.hlc, now)
        return is_harmless or self._keyspaces.has_voters(entry.keyspace)

    def try_observe(self, timestamp: int, now: Instant) -> bool:
        """Advance the clock to a peer's timestamp and return True, unless that timestamp is in the future."""
        return self._clock.try_observe(timestamp, now)

    def defer(self, turn: Turn, origin: Origin, entry: Entry) -> None:
        """Defer an entry with a future timestamp. It stays uncovered, so a later sync fetches it again."""
        deferred = self.deferred.get(origin)
        if deferred is None:
            turn.log(
                "entry.held_back",
                author=node_text(entry.node)[:8],
                why="the entry's timestamp is in the future",
            )
        if deferred is None or entry.seq < deferred.seq:
            self.deferred[origin] = msgspec.structs.replace(entry, value=None)
