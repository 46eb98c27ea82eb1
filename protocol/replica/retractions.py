"""Tracks entries that their authors have retracted.

A node that wrote with a clock in the future retracts those entries once its clock is corrected (see
recovery/clock_repair.py). A retraction names a lineage and a cutoff: every entry of that lineage with a later
timestamp is retracted, and loses against any entry that is not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..core.rows import Entry
from ..limits import RETRACTIONS_MAX
from ..types import NodeId
from .store import Origin


class Retractions:
    """Records which entries each node has declared invalid after a clock error.

    `has_voters(keyspace)` returns whether a keyspace is under consensus.
    """

    def __init__(self, has_voters: Callable[[int], bool]) -> None:
        self._has_voters = has_voters
        self._cutoffs: dict[Origin, int] = {}
        """For each origin with a retraction, the latest timestamp that is still valid."""
        self.has_any = False

    def add(self, node: NodeId, cutoffs: Iterable[tuple[int, int]]) -> bool:
        """Record a node's retractions, given as (lineage, cutoff). Return whether anything changed."""
        before = dict(self._cutoffs)
        for lineage, hlc in cutoffs:
            origin = (node, lineage)
            self._cutoffs[origin] = min(hlc, self._cutoffs.get(origin, hlc))
        lineages = sorted(lineage for author, lineage in self._cutoffs if author == node)
        for lineage in lineages[:-RETRACTIONS_MAX]:  # keep only the newest lineages, as the author does
            del self._cutoffs[node, lineage]
        self.has_any = bool(self._cutoffs)
        return self._cutoffs != before

    def replace(self, node: NodeId, cutoffs: Iterable[tuple[int, int]]) -> None:
        """Replace all of a node's retractions. Used when the previous ones were never persisted."""
        self._cutoffs = {origin: hlc for origin, hlc in self._cutoffs.items() if origin[0] != node}
        self.add(node, cutoffs)

    def all(self) -> list[tuple[NodeId, int, int]]:
        """Return (node, lineage, cutoff timestamp) for each writer that has retracted entries."""
        return [(*origin, cutoff) for origin, cutoff in self._cutoffs.items()]

    @property
    def earliest_cutoff(self) -> int:
        """The lowest timestamp above which any entries are retracted, or 0 if there are no retractions."""
        return min(self._cutoffs.values(), default=0)

    def is_retracted(self, entry: Entry) -> bool:
        """Return whether the author has retracted `entry`. Entries committed by voters never are."""
        cutoff = self._cutoffs.get(entry.origin) if self._cutoffs else None
        return cutoff is not None and entry.hlc > cutoff and not self._has_voters(entry.keyspace)
