"""Rewrites entries whose sequence numbers may have been used twice.

A snapshot that includes the running process keeps its lineage, so the node reuses the sequence numbers of its later
writes. Version vectors then
cover both entries, so sync transfers neither. Eventually a peer proves the rollback, by its knowledge of this node
or by the entries that it holds (see antientropy/divergence.py). The node then rewrites the entries with those
numbers under a new lineage, keeping their timestamps: first its local entries, then those that it re-fetches from
every peer (see antientropy/receiver.py).

A re-fetch cannot bring a delete whose tombstone was purged, and no peer sends a manifest to a node that covers the
delete's sequence number. After each re-fetch the node therefore pulls from that peer once more, with its own head
lowered to where this run began.
"""

from msgspec.structs import replace

from ..core.rows import Entry
from ..core.turn import Turn
from ..replica.messages import DurableAck
from ..replica.replica import HLC_META_KEY, Replica
from ..replica.store import Origin, Store
from ..replica.write_provenance import SourceIndex, pack_source
from ..types import LinkId, NodeId


class SeqReuseRepair:
    """Rewrites the entries of this run after a rollback of the running process."""

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica, self._store = replica, store
        self._origin = replica.origin
        self._start_head = replica.versions.own_head
        """`_origin` may have reused the sequence numbers after this one."""
        self._start_hlc = int.from_bytes(store.get_meta(HLC_META_KEY) or b"", "big")
        self.refetch_above = 0
        """Entries with later timestamps must be re-fetched from all peers, even if covered. 0 if no sequence number
        was reused.
        """
        self.peers_to_resync: set[NodeId] = set()
        """The peers whose re-fetch is complete, and that must be pulled from once more with our own head lowered."""

    def begin(self) -> None:
        """Start the repair of the current lineage, before it is replaced. Any of its numbers may be reused."""
        if self.refetch_above:
            return
        if self._origin != self._replica.origin:
            self._origin, self._start_head = self._replica.origin, 0
        if self._replica.versions.next_seq > self._start_head + 1:
            self.refetch_above = self._start_hlc or 1

    def proves_reuse(self, origin: Origin, entries: list[Entry]) -> bool:
        """Return whether a peer's `entries` include a different write under one of our sequence numbers.

        Writes are compared by timestamp, because an entry that was merely altered on disk keeps its timestamp.
        """
        if origin != self._replica.origin:
            return False
        for entry in entries:
            local = next(iter(self._store.by_origin(origin, entry.seq - 1, corrupt=[])), None)
            if local is not None and local.seq == entry.seq and local.hlc != entry.hlc:
                return True
        return False

    def on_refetched(self, turn: Turn, peer: NodeId) -> bool:
        """Rewrite the entries that a completed re-fetch from `peer` has brought.

        Return whether this node must pull from the peer once more.
        """
        self.rewrite(turn)
        if self.refetch_above:
            self.peers_to_resync.add(peer)
        return self.refetch_above > 0

    def heads_for(self, peer: NodeId, heads: dict[Origin, int]) -> dict[Origin, int]:
        """Return the version vector to send in a pull to `peer`.

        For a peer in `peers_to_resync`, this node's own head in `heads` is lowered to its value at startup.
        """
        is_lowered = peer in self.peers_to_resync and heads.get(self._origin, 0) > self._start_head
        return heads | {self._origin: self._start_head} if is_lowered else heads

    def on_resynced(self, turn: Turn, peer: NodeId, link: LinkId) -> None:
        """Tell a peer the real head after a pull with a lowered one, which it would otherwise remember for ever."""
        if peer in self.peers_to_resync:
            self.peers_to_resync.remove(peer)
            head = self._replica.versions.staged_head(self._origin)
            turn.send_after_commit((link,), DurableAck([(*self._origin, head)]))

    def rewrite(self, turn: Turn) -> None:
        """Rewrite, under the new lineage, the current entries whose sequence numbers may be reused."""
        if self.refetch_above:
            for entry in self._suspect_entries():
                self._replica.rewrite(turn, self._with_safe_source(entry))

    def _with_safe_source(self, entry: Entry) -> Entry:
        """Return `entry` with a new `source` if its source has a possibly reused sequence number.

        A peer may cover that number without ever having had the original write.
        """
        if all(seq <= self._start_head for _, seq in SourceIndex().unpack(entry.source, (self._origin,))):
            return entry
        return replace(entry, source=pack_source(self._replica.origin, self._replica.versions.next_seq))

    def _suspect_entries(self) -> list[Entry]:
        """Return the current entries with possibly reused sequence numbers, in write (timestamp) order."""
        stored = self._store.by_origin(self._origin, self._start_head, corrupt=[])
        entries = [entry for entry in stored if not self._replica.is_staged((entry.keyspace, entry.key))]
        entries += [
            entry
            for entry in self._replica.staged_entries()
            if entry.origin == self._origin and entry.seq > self._start_head
        ]
        valid = [entry for entry in entries if not self._replica.retractions.is_retracted(entry)]
        return sorted(valid, key=lambda entry: (entry.hlc, entry.seq))
