"""The replica's version vector, and the allocation of this node's own sequence numbers.

Coverage is tracked twice. `durable_coverage` may be advertised to peers, and its heads form `vector`.
`staged_coverage` is the coverage once all staged rows are durable. There may be very many origins, so frequent
operations visit only those that no vector checkpoint stands for, and those in `origins_ahead`.
"""

from collections.abc import Mapping

from ..core.rows import Entry, MetaRow
from ..core.turn import Turn
from ..errors import CloseReason, ProtocolViolation
from ..limits import LINEAGES_REPORTED_MAX, ORIGINS_KNOWN_MAX
from ..types import NodeId
from .messages import Batch, batches_of
from .pending_writes import CommitQueue, PendingCommit
from .seq_ranges import NO_COVERAGE, Coverage
from .store import Origin, Store
from .vector_checkpoints import Vector, VectorCheckpoints, is_checkpoint

LINEAGE_META_KEY = "lineage"
STORE_LINEAGE_META_KEY = "store_lineage"


class VersionVector:
    """Tracks which entries of each origin (writer) the replica has, and numbers local writes.

    This is the part of the replica that does not deal with keys. `origin` is the origin under which this node
    currently writes.
    """

    def __init__(self, origin: Origin, store: Store, commits: CommitQueue) -> None:
        self.origin = origin
        self.store_lineage = int.from_bytes(store.get_meta(STORE_LINEAGE_META_KEY) or b"", "big") or origin[1]
        """The lineage that identifies this store to peers. Unlike `lineage`, it outlasts a restart."""
        self.durable_coverage = store.coverage()
        self.staged_coverage = dict(self.durable_coverage)
        self.vector = {origin: coverage.head for origin, coverage in self.durable_coverage.items()}
        self.max_seqs = {origin: store.max_seq(origin) for origin in self.durable_coverage}
        """For each origin, the highest sequence number received from peers, even beyond a gap."""
        self.origins_ahead = {
            origin: None for origin, max_seq in self.max_seqs.items() if max_seq > self.vector[origin]
        }
        """The origins that may have staged or stored entries beyond their head in the durable version vector."""
        self.checkpoints = VectorCheckpoints(self.vector)
        self._commits = commits
        self._last_written_seqs = {
            lineage: head for (node, lineage), head in self.vector.items() if node == origin[0]
        }
        self.next_seq = self.own_head + 1

    # This node's sequence numbers

    @property
    def lineage(self) -> int:
        """The lineage (writer id) under which this node writes."""
        return self.origin[1]

    def begin_lineage(self, turn: Turn, lineage: int) -> None:
        """Switch to a new lineage (writer id), which must be unused, and restart sequence numbers at 1."""
        self.switch_lineage(lineage)
        self._commits.of(turn)
        turn.stage(MetaRow(LINEAGE_META_KEY, lineage.to_bytes(8, "big")))

    def switch_lineage(self, lineage: int) -> None:
        """Do what `begin_lineage` does, but leave it to the caller to store the lineage."""
        if self.origin not in self.staged_coverage:
            self.origins_ahead.pop(self.origin, None)
        self.origin = (self.origin[0], lineage)
        self.next_seq = 1

    @property
    def own_head(self) -> int:
        """The sequence number up to which this node's own entries are durable."""
        return self.vector.get(self.origin, 0)

    def last_written_seq(self, lineage: int) -> int:
        """Return the last sequence number that this node has durably written in `lineage`.

        All entries up to it have been sent to peers. Own entries that this node has since received back from peers
        do not count.
        """
        return self._last_written_seqs.get(lineage, 0)

    def record_written(self, pending: PendingCommit, entries: list[Entry]) -> None:
        """Cover this node's new entries, which are numbered consecutively from `next_seq`."""
        origin, seq = self.origin, entries[-1].seq
        self.next_seq = seq + 1
        pending.own_entries += entries
        purged_seq = self.staged_coverage.get(origin, NO_COVERAGE).purged_seq
        pending.covered[origin] = self.staged_coverage[origin] = Coverage(seq, (), purged_seq)
        self.origins_ahead[origin] = None

    def skip_batches(self, own: list[Entry]) -> None:
        """Pass over this node's durable entries, instead of `make_batches`, if there is no peer to push them to."""
        for entry in own:
            self._last_written_seqs[entry.lineage] = entry.seq

    def make_batches(self, own: list[Entry], *, needs_ack: bool = False) -> list[Batch]:
        """Return the `Batch` messages that push this node's newly durable entries to its peers.

        Each batch fits in a frame. `needs_ack` requests an immediate acknowledgement. The sequence ranges leave no
        gaps, so they also cover numbers that were never stored.
        """
        batches: list[Batch] = []
        for lineage in sorted({entry.lineage for entry in own}):
            entries = [entry for entry in own if entry.lineage == lineage]
            batches += batches_of(lineage, self.last_written_seq(lineage) + 1, entries, needs_ack=needs_ack)
            self._last_written_seqs[lineage] = entries[-1].seq
        return batches

    # Coverage of all origins

    def staged_head(self, origin: Origin) -> int:
        return self.staged_coverage.get(origin, NO_COVERAGE).head

    def staged_heads(self) -> dict[Origin, int]:
        """Return the version vector, in the form sent to peers, as of when all staged rows are durable."""
        return dict(self.checkpoints.heads) | {
            origin: self.staged_coverage[origin].head
            for origin in self.origins_ahead
            if origin in self.staged_coverage
        }

    def max_seq_of(self, origin: Origin) -> int:
        """Return the highest sequence number of `origin` that is stored, staged or covered, ignoring gaps."""
        return max(self.staged_coverage.get(origin, NO_COVERAGE).max_seq, self.max_seqs.get(origin, 0))

    def max_seqs_of(self, node: NodeId) -> list[tuple[int, int]]:
        """Return (lineage, highest locally known sequence number) for the latest lineages of `node`."""
        origins = sorted(origin for origin in self.staged_coverage if origin[0] == node)[
            -LINEAGES_REPORTED_MAX:
        ]
        return [(origin[1], self.max_seq_of(origin)) for origin in origins]

    def purged_seqs(self) -> dict[Origin, int]:
        """Return, per origin, the highest sequence number whose tombstone was purged, up to its head.

        A peer with a lower head lacks a tombstone that this node can no longer send.
        """
        purged = {
            origin: min(coverage.purged_seq, coverage.head)
            for origin, coverage in self.staged_coverage.items()
        }
        return {origin: seq for origin, seq in purged.items() if seq}

    def is_behind_horizon(self, heads: Vector) -> bool:
        """Return whether a peer with the version vector `heads` lacks a tombstone that we have purged."""
        pairs = (
            (self.staged_coverage.get(origin, NO_COVERAGE), head)
            for origin, head in self.lagging_heads(heads).items()
        )
        return any(head < min(coverage.purged_seq, coverage.head) for coverage, head in pairs)

    def lagging_heads(self, heads: Vector) -> dict[Origin, int]:
        """Return the head in a peer's vector `heads` of each origin of which this node may hold more."""
        peer_heads = self.checkpoints.heads_to_compare(heads, self.origins_ahead)
        return {origin: head for origin, head in peer_heads.items() if self.max_seq_of(origin) > head}

    def record_held(self, turn: Turn, origin: Origin, seq: int) -> None:
        """Record that this turn stages the entry `seq` of another node's origin, which may not be covered yet."""
        for max_seqs in (self.max_seqs, self._commits.of(turn).max_seqs):
            max_seqs[origin] = max(seq, max_seqs.get(origin, 0))
        if seq > self.vector.get(origin, 0):
            self.origins_ahead[origin] = None

    def record_purged(self, turn: Turn, purged_seqs: Mapping[Origin, int]) -> None:
        """Record, for each origin, the sequence number up to which tombstones may have been purged."""
        pending = self._commits.of(turn)
        for origin, seq in purged_seqs.items():
            self.advance(turn, origin, 0)
            if seq > (old := self.staged_coverage[origin]).purged_seq:
                pending.covered[origin] = self.staged_coverage[origin] = Coverage(old.head, old.ranges, seq)

    def adopt(self, turn: Turn, cut: Vector) -> None:
        """Advance all heads to a peer's version vector, which may refer to vector checkpoints."""
        new_heads = {origin: head for origin, head in cut.items() if origin not in self.checkpoints.covered}
        for origin, head in self.checkpoints.expand(new_heads).items():
            self.advance(turn, origin, head)

    def advance(self, turn: Turn, origin: Origin, head: int) -> None:
        """Mark all entries of `origin` up to `head` as covered. Each must be staged, stored or superseded.

        Raises `ProtocolViolation` (QUOTA) if there are too many origins.
        """
        self.cover(turn, origin, 0, head)

    def cover(self, turn: Turn, origin: Origin, first: int, last: int) -> None:
        """Mark the sequence numbers of `origin` from `first` to `last` as covered, even if a gap precedes them."""
        if origin == self.origin:
            last = min(last, self.next_seq - 1)  # a peer must not advance our head beyond our own writes
        if last < first:
            return
        before = self.staged_coverage.get(origin)
        if before is None and is_checkpoint(origin):
            raise ProtocolViolation(
                CloseReason.MALFORMED,
                "received entries whose writer id is reserved for replication checkpoints",
            )
        if before is None and len(self.staged_coverage) >= ORIGINS_KNOWN_MAX:
            raise ProtocolViolation(
                CloseReason.QUOTA,
                f"received entries from too many writers: more than {ORIGINS_KNOWN_MAX} origins",
            )
        after = (before or NO_COVERAGE).with_range(first, last)
        if after != before:
            self._commits.of(turn).covered[origin] = self.staged_coverage[origin] = after
            self.origins_ahead[origin] = None

    # Commits

    def on_durable(self, pending: PendingCommit) -> None:
        """Adopt the coverage of a commit that has become durable."""
        for origin, coverage in pending.covered.items():
            self.vector[origin] = coverage.head
        self.durable_coverage.update(pending.covered)

    def on_commit_failed(self) -> None:
        """Discard the coverage of all commits that were not durable."""
        self.staged_coverage = dict(self.durable_coverage)
