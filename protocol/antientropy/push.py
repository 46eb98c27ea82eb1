"""Eager replication: the author of new entries pushes them to all peers in batches.

The next heartbeats also announce each head of the version vector that has advanced. A peer that missed a batch
notices the gap and pulls the entries (see receiver.py).

A batch is merged even beyond such a gap, unless it changes a counter, whose value may depend on a missing row. Such
an *early* batch is kept until the gap has closed. If it were discarded, it would open the next gap.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from ..config import Config
from ..core.component import Component, MessageHandler
from ..core.disk import DiskView
from ..core.head_announcements import Announcements
from ..core.turn import Turn
from ..errors import CloseReason, ProtocolViolation, RequestError
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..limits import EARLY_BATCHES_BYTES_MAX, HEARTBEAT_HEADS_MAX
from ..links.peer import PeerLink
from ..membership.cluster_view import ClusterView
from ..replica.companions import Companions
from ..replica.entry import row_bytes
from ..replica.messages import Batch, DurableAck
from ..replica.replica import Replica
from ..replica.store import Origin
from ..types import CommitNumber, LinkId, NodeId, Payload
from ..wire.envelope import UnverifiedEnvelope
from ..wire.fields import Head
from .full_disk import batch_fits
from .half_syncs import Withholding
from .receiver import SyncReceiver


class EarlyBatch(NamedTuple):
    """A pushed batch of entries that cannot be merged until its author's earlier writes have arrived.

    It is kept only until `until_s`, because its sequence numbers may be reused after that.
    """

    link: PeerLink
    batch: Batch
    size: int
    until_s: float


class EntryPusher(Component):
    """Pushes this node's new entries to all peers, and merges the batches that peers push."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        sync: SyncReceiver,
        withholding: Withholding,
        needs_ack: Callable[[], bool],
        precedes_commit: Callable[[NodeId, Batch], bool],
        cluster: ClusterView,
        disk: DiskView,
        companions: Companions,
    ) -> None:
        self._companions, self._early_for_s = companions, config.sync_idle_s
        self._early: dict[Origin, list[EarlyBatch]] = {}
        self._early_bytes = 0
        self._disk = disk
        self._withholding = withholding
        self._replica = replica
        self._sync = sync
        self._cluster = cluster
        self._needs_ack = needs_ack
        """Returns whether a request is waiting for peers to acknowledge the entries that are sent now."""
        self.announcements = Announcements(config.head_announce_s, HEARTBEAT_HEADS_MAX)
        """The origins whose head has advanced since it was last announced in a heartbeat."""
        self.has_pressing_news = False
        """Whether the heads to announce include one that peers must hear of at once.

        This is so if a head has advanced by a pull, or by a row of the system keyspace, whose writer waits for peers
        to confirm it.
        """
        self._routine_heads: dict[Origin, int] = {}
        """For each origin, the head that is about to be reached by pushed batches without system rows.

        Reaching such a head does not set `has_pressing_news`.
        """
        self._precedes_commit = precedes_commit
        """Returns whether a batch may wait for the disk sync of a transaction that its author has already begun."""

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {Batch: self._on_batch}

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        own, heads = self._replica.to_announce
        if own and (links := tuple(self._cluster.links())):
            for batch in self._replica.versions.make_batches(own, needs_ack=self._needs_ack()):
                turn.send(links, batch)
        else:
            self._replica.versions.skip_batches(own)
        if own and all(entry.keyspace != SYSTEM_KEYSPACE for entry in own):
            self._routine_heads[own[-1].origin] = own[-1].seq
        for origin, head in heads.items():
            routine_head = self._routine_heads.pop(origin, 0)
            if head < routine_head:
                self._routine_heads[origin] = routine_head
            if head and self._replica.advertises(origin):
                self.announcements.add(origin)
                self.has_pressing_news |= head > routine_head
            for early in self._early.pop(origin, ()):
                self._early_bytes -= early.size
                if turn.now.mono_s < early.until_s:
                    self._merge(turn, early.link, origin[0], early.batch, early.until_s)

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._discard_early()

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._routine_heads.clear()

    def next_heads(self, now_s: float) -> list[Head]:
        """Return the version vector heads to announce in the next heartbeat."""
        origins = self.announcements.next_batch(now_s)
        self.has_pressing_news &= self.announcements.has_news
        return self.heads_of(origins)

    def heads_of(self, origins: Iterable[Origin]) -> list[Head]:
        """Return the heads of `origins`, except for those that a vector checkpoint has absorbed meanwhile."""
        heads = self._replica.versions.checkpoints.heads
        return [(*origin, heads[origin]) for origin in origins if origin in heads]

    def _on_batch(self, turn: Turn, link: PeerLink, envelope: UnverifiedEnvelope, batch: Batch) -> None:
        if batch.last < batch.first or [
            entry for entry in batch.rows if not batch.first <= entry.seq <= batch.last
        ]:
            raise ProtocolViolation(
                CloseReason.MALFORMED, "a batch of replicated writes contains rows outside its sequence range"
            )
        author, lineage = envelope.author, batch.lineage
        can_wait = not turn.is_urgent and self._precedes_commit(author, batch)
        if not self._merge(turn, link, author, batch, turn.now.mono_s + self._early_for_s):
            if link.peer == author:
                self._sync.peers.on_heads_announced(turn, link.id, [(author, lineage, batch.last)])
            else:
                self._sync.peers.on_head_relayed(turn, link.id, (author, lineage), batch.last)
            return
        self._note_routine((author, lineage), batch)
        ack_link = self._link_to_author(link, author, turn.now.mono_s) if batch.needs_ack else None
        if ack_link is not None and self._replica.advertises((author, lineage)):
            turn.send_after_commit((ack_link,), DurableAck([(author, lineage, batch.last)]))
        elif can_wait:
            turn.is_urgent, turn.expects_commit = False, True

    def _link_to_author(self, link: PeerLink, author: NodeId, now_s: float) -> LinkId | None:
        """Return the link for an acknowledgement. A batch can be forwarded although a direct link exists."""
        if link.peer == author:
            return link.id
        relayed = self._cluster.relayed_link(author)
        return relayed if relayed is not None else self._cluster.link_to(author, now_s)

    def _merge(self, turn: Turn, link: PeerLink, author: NodeId, batch: Batch, until_s: float) -> bool:
        """Merge a pushed batch, or keep it until `until_s` if it needs earlier writes.

        Return False if a pull is needed.
        """
        origin = author, batch.lineage
        has_gap = batch.first > self._replica.versions.staged_head(origin) + 1
        if has_gap and self._companions.involves_counter(entries := batch.entries(author)):
            size = sum(map(row_bytes, entries))
            self._early.setdefault(origin, []).append(EarlyBatch(link, batch, size, until_s))
            self._early_bytes += size
            if self._early_bytes > EARLY_BATCHES_BYTES_MAX:
                self._discard_early()
            return False
        if self._disk.state.refuses_values and not batch_fits(self._replica, batch.entries(author)):
            return False
        if self._companions.is_partial(author, batch) or self._may_show_false_conflict(link, author, batch):
            return False
        return self._replica.merge_batch(turn, author, batch)

    def _discard_early(self) -> None:
        self._early, self._early_bytes = {}, 0

    def _note_routine(self, origin: Origin, batch: Batch) -> None:
        """Add a merged batch to `_routine_heads`, if it has no system row and directly follows the known head."""
        head = self._routine_heads.get(origin) or self._replica.versions.checkpoints.head_of(origin)
        if batch.first == head + 1 and all(row.keyspace != SYSTEM_KEYSPACE for row in batch.rows):
            self._routine_heads[origin] = batch.last

    def _may_show_false_conflict(self, link: PeerLink, author: NodeId, batch: Batch) -> bool:
        """Return whether a version in a batch conflicts with a local one whose delete this store may have missed.

        That is ruled out only if the batch comes directly from its author, follows no gap, and a sync on that link
        has finished. A peer that relays a batch may have received only a part of what the author had.
        """
        has_gap = batch.first > self._replica.versions.staged_head((author, batch.lineage)) + 1
        if link.peer == author and self._sync.peers.has_compared(link.id) and not has_gap:
            return False
        return any(map(self._withholding.has_rival, batch.entries(author)))
