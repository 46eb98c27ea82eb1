"""Records the sync sessions that have brought rows, but whose cut this store has not reached.

Rows arrive in the order of their origins, and a manifest comes last. Until the cut is reached, a keyspace can
therefore be in a state that no node has ever had: a delete without the write that explains it, or a new value beside
one that was deleted long before. Such a keyspace is *half synced*.

A session's *mark* is stored in the same commit as its rows. It ends when any peers have supplied the cut, when its
sender is gone and no linked peer has more, or when an operator runs `peernode sync skip`. It does not affect the
store's `Completeness`, because a peer that breaks off its upload must not make this node unfit to serve others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf

import msgspec

from ..config import Config
from ..core.component import Component
from ..core.rows import Entry
from ..core.stored_state import StoredState
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ..limits import HALF_SYNCS_MAX
from ..replica.messages import Chunk, as_heads, as_vector
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..types import CommitNumber, NodeId
from ..wire.fields import Head
from .pull_session import PullSession

HALF_SYNCS_META_KEY = "half_syncs"
POLL_S = 1.0


class Mark(msgspec.Struct, frozen=True):
    """What the unfinished sessions with one peer have left. `cut` has only the heads that the store lacked."""

    cut: list[Head] = []
    keyspaces: frozenset[int] = frozenset()
    has_manifest: bool = False

    def joined(self, other: Mark) -> Mark:
        cut = as_heads(as_vector(sorted(self.cut + other.cut)))  # the higher head of an origin comes last
        return Mark(cut, self.keyspaces | other.keyspaces, self.has_manifest or other.has_manifest)


class HalfSyncs(Component):
    """The marks of one store, by the peer that was sending."""

    def __init__(self, config: Config, replica: Replica, store: Store) -> None:
        self._config, self._replica, self._checkpoints = config, replica, replica.versions.checkpoints
        self.withhold: Callable[[PullSession, Entry], bool] = lambda session, row: False
        """`WithheldVersions.withhold` of this store."""
        self.has_rival: Callable[[Entry], bool] = lambda row: False
        """`WithheldVersions.has_rival` of this store."""
        self.rows_of_key: Callable[[Entry], list[Entry]] = lambda row: []
        """`WithheldVersions.rows_of_key` of this store."""
        self.may_be_supplied: Callable[[NodeId, Mapping[Origin, int]], bool] = lambda sender, heads: True
        """`Readiness.may_be_supplied` of this store."""
        self.is_away: Callable[[NodeId], bool] = lambda sender: True
        """`Readiness.is_away` of this store."""
        self._stored = StoredState(HALF_SYNCS_META_KEY)
        self.marks = dict(StoredState.decode(store.get_meta(HALF_SYNCS_META_KEY), list[tuple[NodeId, Mark]]))
        self._abandoned_s: dict[NodeId, float] = {}
        """For each mark whose cut no member can supply, since when that has been so."""
        self._poll_at_s = 0.0
        self._end_reached()

    def includes(self, keyspace: int) -> bool:
        """Return whether a keyspace is half synced."""
        return any(keyspace in mark.keyspaces for mark in self.marks.values())

    def awaited_heads(self) -> dict[Origin, int]:
        """Return the heads that the store must reach for all marks to end."""
        return as_vector(sorted(head for mark in self.marks.values() for head in mark.cut))

    def on_chunk(self, session: PullSession, chunk: Chunk, merged: list[Entry]) -> None:
        """Mark the keyspaces of the entries that a chunk has `merged`, unless the same commit adopts the cut."""
        is_exempt = session.refetch_above or self._config.is_witness or self._is_filling
        is_unfinished = not is_exempt and (not chunk.last or session.has_omitted)
        if is_unfinished:
            # A manifest may remove rows from any keyspace that has GC enabled.
            keyspaces = {*map(_keyspace_of, merged), *chunk.gc_keyspaces}
            known = self.marks.get(session.node, Mark()).keyspaces
            if keyspaces - INTERNAL_KEYSPACES - known or (known and chunk.cut is not None):
                self._add(session.node, session.cut, keyspaces, has_manifest=session.manifest is not None)
        self.withhold_versions(session, merged, is_unfinished=is_unfinished)

    def withhold_versions(
        self, session: PullSession, merged: list[Entry], *, is_unfinished: bool = False
    ) -> None:
        """Withhold the `merged` versions whose conflicts may be false.

        A row beyond the cut may be from the sender's own half of a sync. A filling store may get it before its rival.
        """
        if self._config.is_witness:
            return
        rows = [row for row in merged if row.keyspace == SIBLINGS_KEYSPACE]
        if self._is_filling:
            rows = [it for row in rows for it in self.rows_of_key(row)]
        for row in rows:
            is_beyond_cut = row.seq > self._checkpoints.head_in(session.cut, row.origin)
            if (is_unfinished or is_beyond_cut) and self.withhold(session, row) and is_beyond_cut:
                self._add(row.node, {row.origin: row.seq}, [_keyspace_of(row)], has_manifest=False)

    def skip(self, turn: Turn) -> None:
        """End all marks, although their cuts have not been reached."""
        self._replace_marks(turn, {})

    @property
    def deadline_s(self) -> float:
        return self._poll_at_s if self.marks else inf

    def tick(self, turn: Turn) -> None:
        """End the marks that no member has been able to supply for long enough that other links would be up."""
        now_s = turn.now.mono_s
        if self.marks and now_s >= self._poll_at_s:
            self._poll_at_s = now_s + POLL_S
            self._abandoned_s = {
                node: self._abandoned_s.get(node, now_s)
                for node, mark in self.marks.items()
                if not self.may_be_supplied(node, self._lacking(as_vector(mark.cut)))
            }
            until_s = now_s - self._config.sync_idle_s
            for node in [node for node, since_s in self._abandoned_s.items() if since_s <= until_s]:
                self._give_up(turn, node)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self.marks:
            self._end_reached()

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._stored.on_commit_failed()

    def end_turn(self, turn: Turn) -> None:
        if self._stored.is_outdated and turn.rows:
            self._stored.stage(turn, list(self.marks.items()))

    @property
    def _is_filling(self) -> bool:
        return self._replica.completeness.filling_error is not None

    def _add(
        self, sender: NodeId, cut: Mapping[Origin, int], keyspaces: Iterable[int], *, has_manifest: bool
    ) -> None:
        if not (lacking := self._lacking(cut)):
            return
        mark = Mark(as_heads(lacking), frozenset(keyspaces) - INTERNAL_KEYSPACES, has_manifest)
        if sender not in self.marks and len(self.marks) == HALF_SYNCS_MAX:
            mark = mark.joined(self.marks.pop(next(iter(self.marks))))
        self.marks[sender] = mark.joined(self.marks.get(sender, Mark()))
        self._abandoned_s.pop(sender, None)
        self._on_change()

    def _lacking(self, cut: Mapping[Origin, int]) -> dict[Origin, int]:
        heads = self._checkpoints.expand(cut) | dict(cut)
        return {origin: head for origin, head in heads.items() if head > self._checkpoints.head_of(origin)}

    def _end_reached(self) -> None:
        head_of = self._checkpoints.head_of
        for node, mark in list(self.marks.items()):
            if all(head_of((NodeId(author), lineage)) >= head for author, lineage, head in mark.cut):
                del self.marks[node]
                self._stored.is_outdated = True
        self._replica.awaits_manifest = any(mark.has_manifest for mark in self.marks.values())

    def _give_up(self, turn: Turn, sender: NodeId) -> None:
        """End a mark. While the sender may return, its cut is kept for the sake of the versions that it withholds.

        The survivors may be the ones that are cut off, and a false conflict would revive a deleted value for good.
        """
        marks = dict(self.marks)
        cut = as_vector(marks.pop(sender, Mark()).cut)
        if self._replica.withheld.has_any_within(cut) and self.is_away(sender):
            marks[sender] = Mark(as_heads(cut))
        self._replace_marks(turn, marks)

    def _replace_marks(self, turn: Turn, marks: dict[NodeId, Mark]) -> None:
        if marks != self.marks:
            self.marks = marks
            self._on_change()
            self._stored.stage(turn, list(self.marks.items()))
            turn.flush_now()

    def _on_change(self) -> None:
        self._stored.is_outdated = True
        self._end_reached()


def _keyspace_of(entry: Entry) -> int:
    is_row = entry.keyspace in (SIBLINGS_KEYSPACE, MEMBERS_KEYSPACE)
    return int.from_bytes(entry.key[:8], "big") if is_row else entry.keyspace
