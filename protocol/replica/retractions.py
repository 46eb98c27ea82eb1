"""Tracks the entries that their authors have withdrawn (retracted), because their timestamps were in the future.

A leaf that wrote with a clock in the future retracts those entries (see recovery/clock_repair.py), and so did the
members of version 1.0. A retraction names a writer id (lineage) and a cutoff: every entry of that lineage with a
later timestamp is retracted, and loses against any entry that is not.

Each retraction is a row of the system keyspace that is never changed or deleted. The author also *announces* those of
its newest lineages, which is faster.
"""

from collections.abc import Callable, Iterable
from hashlib import sha256
from itertools import groupby
from math import inf
from struct import Struct

from ..core.rows import Entry
from ..keyspaces.definitions import INTERNAL_KEY_PREFIX
from ..limits import RETRACTIONS_MAX
from ..types import NodeId
from .store import Origin

KEY_PREFIX = INTERNAL_KEY_PREFIX + b"retracted"
KEY_SUFFIX = Struct(">32sQQ")
"""The binary layout of a retraction's key after its prefix: node id, writer id and cutoff timestamp.

A retraction withdraws that writer's entries with timestamps after the cutoff. The row's value is unused.
"""

Fingerprint = tuple[int, bytes]
"""Identifies a set of withdrawals of future writes (retractions) by its latest cutoff and a hash."""


def retraction_key(origin: Origin, cutoff: int) -> bytes:
    """Return the key in the system keyspace that withdraws the entries of the writer `origin` after `cutoff`."""
    return KEY_PREFIX + KEY_SUFFIX.pack(*origin, cutoff)


class Retractions:
    """Records which entries each node has declared invalid after a clock error.

    `has_voters(keyspace)` returns whether a keyspace is under consensus.
    """

    def __init__(self, has_voters: Callable[[int], bool]) -> None:
        self._has_voters = has_voters
        self._announced: dict[Origin, int] = {}
        self._stored: dict[Origin, int] = {}
        self._staged: dict[Origin, int] = {}
        self._cutoffs: dict[Origin, int] = {}
        """For each writer that has withdrawn entries, the timestamp after which its entries are invalid.

        This is the lowest of the announced, stored and staged cutoffs.
        """
        self.rewriting: tuple[NodeId, int] | None = None
        """This node's id and its cutoff, while it has retracted entries that it has yet to rewrite."""
        self.has_any = False
        self.change_count = 0

    def add(self, node: NodeId, cutoffs: Iterable[tuple[int, int]]) -> bool:
        """Record a node's announcement that it has withdrawn writes, and return whether any cutoff has changed.

        Each (writer id, timestamp) pair in `cutoffs` withdraws that writer's entries with later timestamps.
        """
        news = [
            (lineage, cutoff)
            for lineage, cutoff in cutoffs
            if cutoff < self._cutoffs.get((node, lineage), inf)
        ]
        if not news:
            return False
        self._announced |= {(node, lineage): cutoff for lineage, cutoff in sorted(news, reverse=True)}
        origins, before = sorted(origin for origin in self._announced if origin[0] == node), self.change_count
        for origin in origins[:-RETRACTIONS_MAX]:  # keep only the newest lineages, as the author does
            del self._announced[origin]
        self._update(*origins)
        return self.change_count != before

    def on_system_entry(self, key: bytes) -> None:
        """Apply a durable row of the system keyspace, if it withdraws a writer's entries after a cutoff."""
        if key.startswith(KEY_PREFIX) and len(key) == len(KEY_PREFIX) + KEY_SUFFIX.size:
            node, lineage, cutoff = KEY_SUFFIX.unpack_from(key, len(KEY_PREFIX))
            self._stored[node, lineage] = min(cutoff, self._stored.get((node, lineage), cutoff))
            self._update((node, lineage))

    def set_staged(self, cutoffs: dict[Origin, int]) -> None:
        """Set the cutoffs after which this node withdraws its writes. They apply before they are durable."""
        earlier, self._staged = self._staged, cutoffs
        self._update(*earlier, *cutoffs)

    def of(self, node: NodeId) -> dict[Origin, int]:
        """Return the cutoff timestamp of each writer id of `node` that has one. Later entries are withdrawn."""
        return {origin: cutoff for origin, cutoff in self._cutoffs.items() if origin[0] == node}

    def newest(self) -> list[tuple[NodeId, int, int]]:
        """Return (node, writer id, cutoff) for each node's newest withdrawals, as many as it may announce."""
        by_node = groupby(sorted(self._cutoffs), key=lambda origin: origin[0])
        return [
            (*origin, self._cutoffs[origin])
            for _, origins in by_node
            for origin in list(origins)[-RETRACTIONS_MAX:]
        ]

    @property
    def earliest_cutoff(self) -> int:
        """The lowest timestamp above which any entries are retracted, or 0 if there are no retractions."""
        return min(self._cutoffs.values(), default=0)

    @property
    def fingerprint(self) -> Fingerprint:
        latest = max(self._cutoffs.values(), default=0)
        return latest, self._hash_up_to(latest)

    def earliest_cutoff_since(self, fingerprint: Fingerprint | None) -> int:
        """Return a lower bound of the timestamps after which writers have withdrawn entries, or 0 if none has.

        `fingerprint` identifies the withdrawals that were known earlier, which do not count if they are unchanged.
        """
        if fingerprint is None or fingerprint[1] != self._hash_up_to(fingerprint[0]):
            return self.earliest_cutoff
        return min((cutoff for cutoff in self._cutoffs.values() if cutoff > fingerprint[0]), default=0)

    def is_retracted(self, entry: Entry) -> bool:
        """Return whether the author has retracted `entry`. Entries committed by voters never are."""
        cutoff = self._cutoffs.get(entry.origin) if self._cutoffs else None
        return cutoff is not None and entry.hlc > cutoff and not self._has_voters(entry.keyspace)

    def outlasts(self, retracted: Entry, other: Entry) -> bool:
        """Return whether this node is about to rewrite a retracted entry, so that it will win against `other`."""
        return (
            self.rewriting is not None
            and retracted.node == self.rewriting[0]
            and other.hlc <= self.rewriting[1]
        )

    def _update(self, *origins: Origin) -> None:
        sources = self._announced, self._stored, self._staged
        for origin in origins:
            cutoff = min((source[origin] for source in sources if origin in source), default=None)
            self.change_count += cutoff != self._cutoffs.get(origin)
            if cutoff is None:
                self._cutoffs.pop(origin, None)
            else:
                self._cutoffs[origin] = cutoff
        self.has_any = bool(self._cutoffs)

    def _hash_up_to(self, latest: int) -> bytes:
        keys = (retraction_key(*item) for item in self._cutoffs.items() if item[1] <= latest)
        return sha256(b"".join(sorted(keys))).digest()[:8]
