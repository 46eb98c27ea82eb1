"""The states that say how complete a store is. docs/reference/readiness.md explains what each one permits."""

from enum import IntEnum

import msgspec

from ..errors import RequestError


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


class StoreCompleteness(msgspec.Struct, eq=False):
    """What the first sync of a store has proved so far, and which requests must therefore fail.

    The store's replica and keyspace index share one instance, which only `FirstSync` updates. The errors are plain
    attributes, because every read checks them.

    | The store                              | `filling_error` | `outdated_error` | `missed_writes_error` |
    |----------------------------------------|-----------------|------------------|-----------------------|
    | is new, or has lost its data           | set             | set              | set                   |
    | started from a copy                    | None            | set              | set                   |
    | has restarted, and is linked to a peer | None            | set              | set                   |
    | has synced only what a full disk takes | None            | None             | set                   |
    | has synced, or has restarted alone     | None            | None             | None                  |
    """

    best_state: Completeness = Completeness.CURRENT
    """The state of the store unless it is behind or damaged (see antientropy/completeness.py)."""
    filling_error: RequestError | None = None
    """Set while any key may not have arrived yet.

    It is returned instead of an absent key, a listing, or a value that consists of several rows.
    """
    outdated_error: RequestError | None = None
    """Set while the store may have missed the keyspaces and users that other members have added.

    It is returned for a request that depends on them, such as a write to an unknown keyspace.
    """
    missed_writes_error: RequestError | None = None
    """Set while the store has yet to fetch the writes that it missed.

    It is returned for a request whose effect a missed write could make wrong: an increment, or a first write.
    """
