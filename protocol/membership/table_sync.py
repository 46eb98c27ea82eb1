"""Push-pull anti-entropy for member tables: each end of a link sends the records that the other lacks.

In a full mesh, the whole table is sent to a new peer, and to a peer whose digest keeps differing. In a larger
cluster, or one with many dead or departed members, a `TableDigest` is sent first (see ring_messages.py), followed
by only the differing buckets, page by page. A table of any size therefore crosses a link without filling its queue,
and comparing two equal tables costs two kilobytes.

A sync also lists the forgotten members, since a table can differ by a record that the peer will not take back. A
sync that changes neither table is repeated with exponential backoff.
"""

from collections.abc import Callable
from math import inf

import msgspec

from ..config import Config
from ..core.effects import Send
from ..core.turn import Turn
from ..limits import TABLE_PAGE_BYTES_MAX, TABLE_PUSH_MAX
from ..types import LinkId, NodeId
from .forget_messages import ForgottenBefore
from .ring_messages import BUCKET_HASH_BYTES, PageEnd, TableDigest
from .table import MemberState, MemberTable
from .topology.overlay import Overlay

RESYNC_DELAY_MAX_S = 3600.0
"""The longest pause between syncs of two tables that stay different. A table of 64 members then costs 2 MB a day."""


class Resync(msgspec.Struct):
    """The next sync with a peer whose table differs. `digests` are those of both tables when last compared."""

    digests: tuple[bytes, bytes]
    delay_s: float
    due_s: float


class TableSync:
    """Synchronizes the member table with peers. `send_own_record` sends this node's own record on a link."""

    def __init__(
        self,
        config: Config,
        table: MemberTable,
        overlay: Overlay,
        send_own_record: Callable[[Turn, LinkId], None],
    ) -> None:
        self._config = config
        self._table = table
        self._overlay = overlay
        self._send_own_record = send_own_record
        self._resyncs: dict[LinkId, Resync] = {}

    def start(self, turn: Turn, link: LinkId, new_peer: NodeId | None = None) -> None:
        """Start a member table sync, with a newly linked peer or with one whose digest keeps differing."""
        self._send_own_record(turn, link)
        member = self._table.members.get(new_peer) if new_peer is not None else None
        if member is not None and member.state is MemberState.DEAD and not self._overlay.is_mesh:
            # Prompts the peer to publish a newer record, which refutes its death on all nodes.
            turn.send((link,), ForgottenBefore([(member.node, *member.record_version)]))
        if self._overlay.is_mesh and len(self._table.members) <= TABLE_PUSH_MAX:
            for node in sorted(self._table.members):
                self._send(turn, link, node)
        else:
            turn.send((link,), TableDigest(self._table.bucket_hashes(), b"", is_response=False))
        if forgotten := self._table.forgotten.values():
            turn.send(
                (link,), ForgottenBefore([(member.node, *member.record_version) for member in forgotten])
            )

    def on_link_down(self, link: LinkId) -> None:
        self._resyncs.pop(link, None)

    def compare(self, turn: Turn, link: LinkId, digest: bytes) -> float:
        """Compare a peer's member table digest with ours, and start a sync if they keep differing.

        Brief differences are ignored, because the missing records are probably in flight. Return when to compare
        again, or inf if the tables are equal.
        """
        if digest == self._table.digest:
            self._resyncs.pop(link, None)
            return inf
        now_s = turn.now.mono_s
        first_s = self._config.record_resend_s
        digests = (self._table.digest, digest)
        resync = self._resyncs.setdefault(link, Resync(digests, first_s, now_s + first_s))
        if resync.digests != digests:
            resync = self._resyncs[link] = Resync(digests, first_s, min(resync.due_s, now_s + first_s))
        if now_s >= resync.due_s:
            resync.delay_s = min(2 * resync.delay_s, RESYNC_DELAY_MAX_S)
            resync.due_s = now_s + resync.delay_s
            self.start(turn, link)
        return resync.due_s

    def on_table_digest(self, turn: Turn, link: LinkId, theirs: TableDigest) -> None:
        """Send one page of the member records in differing buckets, and request the peer's records in turn."""
        hashes, size = self._table.bucket_hashes(), 0
        if hashes == theirs.hashes:
            return
        if not theirs.is_response:
            self._send_own_record(turn, link)
            turn.send((link,), TableDigest(hashes, b"", is_response=True))
        for node in sorted(self._table.members):
            bucket = slice(node[0] * BUCKET_HASH_BYTES, (node[0] + 1) * BUCKET_HASH_BYTES)
            if node > theirs.after and hashes[bucket] != theirs.hashes[bucket]:
                size += self._send(turn, link, node)
                if size > TABLE_PAGE_BYTES_MAX:
                    turn.send((link,), PageEnd(node))
                    return

    def on_page_end(self, turn: Turn, link: LinkId, end: PageEnd) -> None:
        """Request the next page of member records from the peer."""
        turn.send((link,), TableDigest(self._table.bucket_hashes(), end.last, is_response=True))

    def _send(self, turn: Turn, link: LinkId, node: NodeId) -> int:
        """Send a member's record and its failure reports, if any. Return the number of bytes sent."""
        frames = [self._table.members[node].frame]
        if node in self._table.report_sets:
            frames.append(self._table.report_sets[node].frame)
        for frame in frames:
            turn.emit(Send((link,), frame))
        return sum(map(len, frames))
