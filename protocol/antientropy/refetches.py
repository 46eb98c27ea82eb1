"""Remembers from which peers a store has fetched entries again, after a node withdrew writes with future timestamps.

Such a withdrawal is a *retraction*, and the repeated fetch a *re-fetch*.

Retractions stay in force for ever, and a re-fetch reads everything that was written since the cutoff. It must
therefore run only once for each peer and retraction (see recovery/clock_repair.py).

A new member is not exempt. It may have copied a store that lacked an entry, or be the last one to hold it. Instead,
each re-fetch lists the entries that its receiver holds, so that only the others are transferred.
"""

from bisect import bisect_left
from collections.abc import Iterable

import msgspec

from ..config import Config
from ..core.durability_queue import AwaitedCommit
from ..core.rows import MetaRow
from ..core.turn import Turn
from ..limits import MEMBERS_MAX
from ..recovery.write_gate import WriteGate
from ..replica.held_seqs import list_held
from ..replica.messages import ManifestPart
from ..replica.replica import Replica
from ..replica.retractions import Fingerprint
from ..replica.store import Origin, Store
from ..types import CommitNumber, NodeId
from .peer_records import SyncPeers
from .pull_session import PullSession

REFETCHED_META_KEY = "refetched"


class Refetches:
    """Decides which entries must be fetched again from a peer, after a retraction or a reuse of sequence numbers."""

    def __init__(
        self, config: Config, replica: Replica, store: Store, write_gate: WriteGate, peers: SyncPeers
    ) -> None:
        self._config = config
        self._replica = replica
        self._store = store
        self._write_gate = write_gate
        self._peers = peers
        self._completed = CompletedRefetches(store)
        self._retraction_changes = replica.retractions.change_count
        self._uninformed_commit = AwaitedCommit()
        """The last commit that was staged before this node learned that an author has withdrawn (retracted) entries.

        Its merges may have preferred such an entry to a valid one.
        """
        self._last_listing_id = 0
        """The id of the latest sync session that fetched entries again, but let the peer skip those stored here.

        Such a session cannot repair reused sequence numbers.
        """

    def restart(self) -> None:
        """Take note of the present retractions, and forget which peers have been fetched from again."""
        for record in self._peers.by_node.values():
            record.is_refetched = False
        if self.has_new_retractions and (staged := self._replica.in_flight):
            self._uninformed_commit.wait_for(staged[-1].number)
        self._retraction_changes = self._replica.retractions.change_count

    def cutoff_for(self, peer: NodeId) -> int:
        """Return the lowest timestamp above which entries must be re-fetched from `peer`, or 0 if none must be."""
        retracted = self._replica.retractions.earliest_cutoff_since(self._completed.get(peer))
        reused = self._write_gate.seq_reuse.refetch_above
        if reused and self._peers.by_node[peer].is_refetched:
            reused = 0
        return min(filter(None, (retracted, reused)), default=0)

    def list_held(self, session: PullSession) -> tuple[ManifestPart, ...]:
        """Return the `Pull.held` of a session that fetches entries again: those that its peer may skip."""
        self._last_listing_id = session.id
        return list_held_above(self._store, self._replica.versions.lagging_heads({}), session.refetch_above)

    def on_finished(self, turn: Turn, session: PullSession) -> bool:
        """Record a re-fetch that has deferred no entry. Return whether an ordinary pull must follow."""
        if session.retractions is not None and not session.has_skipped:
            self._completed.record(turn, session.node, session.retractions)
        if session.id <= self._last_listing_id:
            return False
        self._peers.by_node[session.node].is_refetched = True
        return self._write_gate.seq_reuse.on_refetched(turn, session.node)

    def on_durable(self, commit_number: CommitNumber) -> None:
        self._uninformed_commit.finish(commit_number)

    def on_commit_failed(self) -> None:
        self._completed = CompletedRefetches(self._store)
        self._uninformed_commit.cancel()

    @property
    def has_new_retractions(self) -> bool:
        return self._retraction_changes != self._replica.retractions.change_count

    @property
    def may_list_held(self) -> bool:
        """Whether a sync that fetches entries again may let the peer skip those that this store already holds.

        It may not on a witness, with corrupt rows, if sequence numbers were reused, or while a pending commit may
        contain an entry that its author has withdrawn.
        """
        is_doubtful = self._store.corrupt_keys or self._write_gate.seq_reuse.refetch_above
        return not (is_doubtful or self._config.is_witness or self._may_lose_to_retracted)

    @property
    def _may_lose_to_retracted(self) -> bool:
        """Whether a pending commit may have replaced a valid entry with one that its author has since withdrawn."""
        return self.has_new_retractions or self._uninformed_commit.is_pending


class CompletedRefetches:
    """Records for which withdrawn writes (retractions) this node has fetched each peer's entries again."""

    def __init__(self, store: Store) -> None:
        stored = store.get_meta(REFETCHED_META_KEY)
        self._by_peer = msgspec.msgpack.decode(stored, type=dict[bytes, Fingerprint]) if stored else {}

    def get(self, peer: NodeId) -> Fingerprint | None:
        return self._by_peer.get(peer)

    def record(self, turn: Turn, peer: NodeId, retractions: Fingerprint) -> None:
        """Record that a peer's entries were fetched again for these `retractions`, with the last rows' commit."""
        others = [item for item in self._by_peer.items() if item[0] != peer]
        self._by_peer = dict([*others, (peer, retractions)][-MEMBERS_MAX:])
        turn.stage(MetaRow(REFETCHED_META_KEY, msgspec.msgpack.encode(self._by_peer)))


def list_held_above(store: Store, origins: Iterable[Origin], hlc: int) -> tuple[ManifestPart, ...]:
    """List the stored entries later than `hlc`, which a peer can skip in a repeated fetch (`Pull.held`)."""
    starts = {origin: _seq_before(store, origin, hlc) for origin in origins}
    return list_held(store.seqs, {origin: seq for origin, seq in starts.items() if seq is not None})


def _seq_before(store: Store, origin: Origin, hlc: int) -> int | None:
    """Return the sequence number after which the stored entries of `origin` are later than `hlc`, or None if none is.

    The search assumes that timestamps grow with sequence numbers. Where they do not, an entry is merely sent again.
    """

    def is_next_later(seq: int) -> bool:
        entry = next(iter(store.by_origin(origin, seq, corrupt=[])), None)
        return entry is None or entry.hlc > hlc

    last = store.max_seq(origin)
    if not (last and is_next_later(last - 1)):
        return None
    return 0 if is_next_later(0) else bisect_left(range(last), True, key=is_next_later)
