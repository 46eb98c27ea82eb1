"""The core's read access to committed rows: a bounded entry cache, then the journaled rows, then SQLite.

Reads run in the main thread, on a read-only connection. `on_durable` updates the cache and the overlay of journaled
rows before the core is notified of a commit, so that the reader and the core never disagree.
"""

import sqlite3
from collections.abc import Callable
from pathlib import Path

from peernode.protocol.types import FullKey

from ..memory_budget import FULL_BUDGET, MemoryBudget
from .changes import Changes
from .reads.cache import KEYSPACE_BITS
from .reads.table_reader import SharedReadState, TableReader
from .tables import ROOT


class StoreReader(TableReader):
    """The reader of the root store. It owns the connection, and `shard` returns the readers of shard replicas."""

    def __init__(self, path: Path, memory: MemoryBudget = FULL_BUDGET) -> None:
        super().__init__(
            SharedReadState(path, memory, self._report_corruption, self._report_slow_scans), ROOT
        )
        self.memory = memory
        self.on_corruption: Callable[[], None] = lambda: None
        """Called for each newly found corrupt row of any store, since the real cause may be a corrupt index."""
        self.on_slow_scans: Callable[[], None] = lambda: None
        """Called when scans would be much faster if the journal were applied to the database."""
        self.progress = self._shared.progress
        """Reports the progress of the long loops in the readers of all stores."""

    @property
    def connection(self) -> sqlite3.Connection:
        return self._connection

    def all_corrupt_keys(self) -> set[FullKey]:
        """Return the `corrupt_keys` of the root store and of all shard replicas."""
        return self.corrupt_keys.union(*(reader.corrupt_keys for reader in self._shared.shards.values()))

    def on_durable(self, changes: Changes, segment: int = 0, *, is_bulk: bool = False) -> None:
        """Make durable changes visible. `segment` is their journal segment, or 0 if they are in the database.

        `is_bulk` clears the cache instead of filling it. This is used during the first sync, when a whole store
        arrives and the cache would retain only the last rows.
        """
        if is_bulk:
            self._cache.clear()
        if changes.blocks:
            self._missing.clear()
            self._filter.discard()
        for replica, store in changes.stores.items():
            (self.shard(replica) if replica else self).add_committed(store, segment, is_cached=not is_bulk)
        for purge in changes.purges:
            if self._shared.shards.pop(purge.replica, None) is not None:
                del self._shared.overlays[purge.replica]
                self._cache.discard_store(purge.replica << KEYSPACE_BITS)

    def on_altered(self) -> None:
        """Empty the cache, because it may hold entries that the disk has lost, and a repair would skip those."""
        self._cache.clear()

    def on_applied(self, segment: int) -> None:
        """Release the journaled rows of the segments up to this one, which the database now contains."""
        for overlay in self._shared.overlays.values():
            overlay.discard(segment)

    def journaled_segments(self) -> set[int]:
        """Return the journal segments that the database may not contain yet."""
        return {layer.segment for overlay in self._shared.overlays.values() for layer in overlay.layers}

    def close(self) -> None:
        self._connection.close()

    def _report_corruption(self) -> None:
        self.on_corruption()

    def _report_slow_scans(self) -> None:
        self.on_slow_scans()
