"""Remembers the older writes that local entries have outranked, to recognize a peer that has lost such an entry.

A manifest that omits an entry normally shows that its key was deleted. If it lists an older write of that key
instead, its sender has lost the entry without a trace. After a delete, it would have lifted that write
(pre_horizon.py).
"""

from ..collections.layout import is_header
from ..core.rows import Entry
from ..keyspaces.index import Keyspaces
from ..limits import OLDER_WRITES_MAX
from ..replica.manifest import Manifest
from ..replica.observers import MergeObserver
from ..replica.store import Origin


class OlderWrites(MergeObserver):
    """The latest writes of peers that have lost against a local entry in an `lww` keyspace."""

    def __init__(self, keyspaces: Keyspaces) -> None:
        self._keyspaces = keyspaces
        self._by_winner: dict[tuple[Origin, int], tuple[Origin, int]] = {}
        """The dot of each such write, by the dot of the local entry."""

    def on_outranked(self, entry: Entry, current: Entry) -> None:
        # The other kinds of entries can follow a purged delete without being lifted.
        is_ordinary = not (entry.refreshes or entry.is_counter or entry.is_ephemeral or is_header(entry))
        if is_ordinary and entry.hlc < current.write_hlc and self._keyspaces.is_lww(entry.keyspace):
            self._by_winner[current.origin, current.seq] = entry.origin, entry.seq
            if len(self._by_winner) > OLDER_WRITES_MAX:
                del self._by_winner[next(iter(self._by_winner))]

    def is_listed_instead_of(self, entry: Entry, manifest: Manifest) -> bool:
        """Return whether a manifest lists a write that has lost against `entry`."""
        older = self._by_winner.get((entry.origin, entry.seq))
        return older is not None and manifest.lists(*older)
