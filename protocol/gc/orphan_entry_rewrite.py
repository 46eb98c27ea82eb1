"""Rewrites orphans: entries that follow a permanent gap in their origin's sequence numbers.

If an earlier entry was lost together with its author, no version vector can ever cover the later ones. No manifest
could remove them, and their tombstones could not be purged. A node that holds them therefore rewrites them under its
own origin.
"""

from collections.abc import Callable
from itertools import islice

from msgspec.structs import replace

from ..clock import timestamp_ms
from ..core.rows import Entry
from ..core.turn import Turn
from ..keyspaces.definitions import SIBLINGS_KEYSPACE
from ..membership.cluster_view import ClusterView
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..replica.write_provenance import orphan_source


class OrphanRewriter:
    """The GC task that rewrites entries stranded after a permanent sequence gap as local writes.

    `must_keep_author` returns whether an entry must not be rewritten yet. It is `CounterReset.awaits_increments`.
    """

    interval_ages = 1.0

    def __init__(
        self, replica: Replica, store: Store, cluster: ClusterView, must_keep_author: Callable[[Entry], bool]
    ) -> None:
        self._replica = replica
        self._store = store
        self._cluster = cluster
        self._must_keep_author = must_keep_author
        self._read_seqs: dict[Origin, int] = {}
        """For each origin, the sequence number up to which the running pass has read.

        The pass continues from there, so that entries that cannot be rewritten do not hold it up.
        """

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        replica = self._replica
        if not replica.horizons.gc_keyspaces:
            return True
        for origin in [
            origin for origin in replica.versions.origins_ahead if is_closed(origin, replica, self._cluster)
        ]:
            head = replica.versions.staged_head(origin)
            after = max(head, self._read_seqs.get(origin, 0))
            orphans = list(islice(self._store.by_origin(origin, after, corrupt=[]), rows_max))
            if orphans:
                self._read_seqs[origin] = orphans[-1].seq
            elif after == head and not any(origin in pending.max_seqs for pending in replica.in_flight):
                replica.digest_history.clear_uncovered(origin)
            for entry in (entry for entry in orphans if self._may_rewrite(entry, cutoff_ms)):
                self._rewrite(turn, entry)
            if (rows_max := rows_max - len(orphans)) == 0:
                return False
        self._read_seqs.clear()
        return True

    def _rewrite(self, turn: Turn, entry: Entry) -> None:
        """Write a refresh that is one clock tick later, so that it supersedes only the orphan itself."""
        hlc, timestamp = (
            (entry.hlc, entry.value_hlc + 1) if entry.is_lifted else (entry.hlc + 1, entry.value_hlc)
        )
        source = orphan_source(entry, self._replica.origin, self._replica.versions.next_seq)
        self._replica.rewrite(
            turn, replace(entry, hlc=hlc, refreshes=entry.refreshes_for(timestamp), source=source)
        )

    def _may_rewrite(self, entry: Entry, cutoff_ms: int) -> bool:
        replica = self._replica
        if (
            entry.keyspace not in replica.horizons.gc_keyspaces
            or replica.keyspaces.has_voters(
                entry.keyspace
            )  # its timestamp is the version that clients compare
            or entry.is_ephemeral
            or (
                entry.keyspace == SIBLINGS_KEYSPACE and entry.value is not None
            )  # a copy could outlive its delete
            or self._must_keep_author(entry)
            or replica.retractions.is_retracted(entry)
        ):
            return False
        return timestamp_ms(entry.hlc) < cutoff_ms and not replica.is_staged((entry.keyspace, entry.key))


def is_closed(origin: Origin, replica: Replica, cluster: ClusterView) -> bool:
    """Return whether an origin will write no more: its node has a newer lineage or is not expected back."""
    node, lineage = origin
    if node == replica.origin[0]:
        return origin != replica.origin
    has_later_lineage = any(later > lineage for later, _ in replica.versions.max_seqs_of(node))
    return has_later_lineage or not cluster.may_be_writing(origin)
