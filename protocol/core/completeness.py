"""The states that say how complete a store is. docs/reference/readiness.md explains what each one permits."""

from __future__ import annotations

from enum import IntEnum


class Completeness(IntEnum):
    """How complete the root store or a shard replica is. antientropy/completeness.py derives it from evidence."""

    CURRENT = 0
    """The store is not known to lack anything."""
    BEHIND = 1
    """The store was complete, but lags, cannot store what arrives, or has restarted and not compared yet."""
    DAMAGED = 2
    """The store knows that rows are missing, on its own disk or at the member that it copied."""
    COPIED = 3
    """The store started from a copy of a data directory, and has not compared with the other members since."""
    FILLING = 4
    """The store has never had a complete copy under its present identity."""

    @property
    def awaits_first_sync(self) -> bool:
        """Whether the store may lack any part of the data, so that a sync from it proves nothing."""
        return self >= Completeness.COPIED
