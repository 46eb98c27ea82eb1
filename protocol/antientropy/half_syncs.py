"""Records the sync sessions that have delivered some of their rows, but have not finished.

Rows arrive in the order of their origins, and the sender's list of all its entries (manifest) comes last. Until this
store has reached the session's *cut*, which is the version vector of the sender's snapshot, a keyspace can therefore
be in a state that no node has ever had: a delete without the write that explains it, or a new value beside one that
was deleted long before. Such a keyspace is *half synced*.

The record of an unfinished session is its *mark*, and is stored in the same commit as its rows. The mark is removed
when the store has reached the cut with entries from any peers, when the sender is gone and no linked peer has more,
or when an operator runs `peernode sync skip`. A mark does not affect the store's `Completeness`, because a peer that
breaks off its upload must not make this node unfit to serve others.

A counter can be *torn*, and have a wrong sum, until a manifest has removed its outdated rows, or while its rows are
split over several chunks (see kv/counters/torn.py). A mark keeps that fact after its sender is gone.

A session of one chunk is atomic, and needs no mark.
"""

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Protocol

import msgspec

from ..config import Config
from ..core.component import Component
from ..core.rows import Entry
from ..core.stored_state import StoredState
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import COUNTERS_KEYSPACE, INTERNAL_KEYSPACES, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ..limits import HALF_SYNCS_MAX, SYNC_CHUNK_BYTES_MAX
from ..replica.entry import row_bytes
from ..replica.messages import Chunk, as_heads, as_vector
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..types import CommitNumber, NodeId
from ..wire.fields import Head
from .pull_session import PullSession

HALF_SYNCS_META_KEY = "half_syncs"
POLL_S = 1.0


class Mark(msgspec.Struct, frozen=True):
    """The record of the unfinished sync sessions with one peer.

    `cut` has the heads that the sessions were to reach and that the store lacked. `keyspaces` are the keyspaces that
    they have left half synced. `has_manifest` is whether a session was to end with a manifest.
    `has_torn_counters` is whether the counters that they have changed may have wrong sums.
    """

    cut: list[Head] = []
    keyspaces: frozenset[int] = frozenset()
    has_manifest: bool = False
    has_torn_counters: bool = False

    def joined(self, other: Mark) -> Mark:
        cut = as_heads(as_vector(sorted(self.cut + other.cut)))  # the higher head of an origin comes last
        return Mark(
            cut,
            self.keyspaces | other.keyspaces,
            self.has_manifest or other.has_manifest,
            self.has_torn_counters or other.has_torn_counters,
        )


class Withholding(Protocol):
    """Hides the versions from an unfinished sync that may show a false conflict. See kv/conflicts/withheld.py."""

    def withhold(self, session: PullSession, row: Entry) -> bool:
        """Hide a version from an unfinished sync if it conflicts with a local one that the sender has already seen.

        Return whether the version is hidden.
        """

    def has_rival(self, row: Entry) -> bool:
        """Return whether the incoming version `row` conflicts with a local version that may already be deleted.

        The writer of `row` may have deleted that version and purged the tombstone, so the conflict may not be real.
        """

    def rows_of_key(self, row: Entry) -> list[Entry]:
        """Return the intact rows, stored or pending, of all concurrent versions of the key that `row` belongs to."""


class SupplyReadiness(Protocol):
    """Tells whether the rest of an unfinished sync session may still arrive. See write_readiness.py."""

    def may_be_supplied(self, sender: NodeId, heads: Mapping[Origin, int]) -> bool:
        """Return whether a member may still send the writes up to `heads` that a sync from `sender` has left out."""

    def is_away(self, node: NodeId) -> bool:
        """Return whether a node is a member with a copy of this store, but is not linked."""


class HalfSyncs(Component):
    """Tracks a store's unfinished sync sessions, with a stored record (`Mark`) for each peer that was sending.

    `withholding` and `readiness` return components that depend on this one, and so are constructed after it.
    """

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        withholding: Callable[[], Withholding],
        readiness: Callable[[], SupplyReadiness],
    ) -> None:
        self._config = config
        self._replica = replica
        self._checkpoints = replica.versions.checkpoints
        self._withholding, self._readiness = withholding, readiness
        self._stored = StoredState(HALF_SYNCS_META_KEY)
        self.marks = dict(StoredState.decode(store.get_meta(HALF_SYNCS_META_KEY), list[tuple[NodeId, Mark]]))
        self._abandoned_s: dict[NodeId, float] = {}
        """By sender, the time since which no member has been able to supply the entries that its mark waits for."""
        self._poll_at_s = 0.0
        self._end_reached()

    def includes(self, keyspace: int) -> bool:
        """Return whether a keyspace is half synced."""
        return any(keyspace in mark.keyspaces for mark in self.marks.values())

    def awaited_heads(self) -> dict[Origin, int]:
        """Return the heads that the store must reach before no keyspace is half synced any more."""
        return as_vector(sorted(head for mark in self.marks.values() for head in mark.cut))

    def on_chunk(self, session: PullSession, chunk: Chunk, merged: list[Entry]) -> None:
        """Mark the keyspaces of a chunk's `merged` entries as half synced, unless the chunk completes the session."""
        is_exempt = session.refetch_above or self._config.is_witness or self._is_filling
        is_unfinished = not is_exempt and (not chunk.last or session.has_omitted)
        if is_unfinished:
            # A manifest may remove rows from any keyspace that has GC enabled.
            keyspaces = {*map(_keyspace_of, merged), *chunk.gc_keyspaces}
            known = self.marks.get(session.node, Mark()).keyspaces
            if keyspaces - INTERNAL_KEYSPACES - known or (known and chunk.cut is not None):
                self._add(session.node, session.cut, keyspaces, has_manifest=session.manifest is not None)
            if _may_tear_counter(session, chunk, merged):
                self._join(session.node, session.cut, Mark(has_torn_counters=True))
        if chunk.has_torn_counters and not self._config.is_witness:
            self._inherit_torn_counters(session, merged)
        self.withhold_versions(session, merged, is_unfinished=is_unfinished)

    def withhold_versions(
        self, session: PullSession, merged: list[Entry], *, is_unfinished: bool = False
    ) -> None:
        """Hide those of the `merged` version rows from clients that may show a conflict that does not exist.

        This applies to all rows of an unfinished session. It also applies to a row that the session's cut does not
        cover, because the sender may have received that row in an unfinished sync of its own. A filling store may
        receive such a row before the version that it conflicts with, so it checks all rows of the key.
        """
        if self._config.is_witness:
            return
        rows = [row for row in merged if row.keyspace == SIBLINGS_KEYSPACE]
        if self._is_filling:
            rows = [entry for row in rows for entry in self._withholding().rows_of_key(row)]
        for row in rows:
            is_beyond_cut = row.seq > self._checkpoints.head_in(session.cut, row.origin)
            if (
                (is_unfinished or is_beyond_cut)
                and self._withholding().withhold(session, row)
                and is_beyond_cut
            ):
                self._add(row.node, {row.origin: row.seq}, [_keyspace_of(row)], has_manifest=False)

    def skip(self, turn: Turn) -> None:
        """Stop treating any keyspace as half synced, although the entries of the unfinished sessions are missing."""
        self._replace_marks(turn, {})

    @property
    def deadline_s(self) -> float:
        return self._poll_at_s if self.marks else inf

    def tick(self, turn: Turn) -> None:
        """Give up the marks whose missing entries no member has been able to supply for `Config.sync_idle_s`.

        The delay gives the links to other members time to come up.
        """
        now_s = turn.now.mono_s
        if self.marks and now_s >= self._poll_at_s:
            self._poll_at_s = now_s + POLL_S
            self._abandoned_s = {
                node: self._abandoned_s.get(node, now_s)
                for node, mark in self.marks.items()
                if not self._readiness().may_be_supplied(node, self._lacking(as_vector(mark.cut)))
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
        self._join(sender, cut, Mark([], frozenset(keyspaces) - INTERNAL_KEYSPACES, has_manifest))

    def _join(self, sender: NodeId, cut: Mapping[Origin, int], mark: Mark) -> None:
        if not (lacking := self._lacking(cut)):
            return
        mark = msgspec.structs.replace(mark, cut=as_heads(lacking))
        if sender not in self.marks and len(self.marks) == HALF_SYNCS_MAX:
            mark = mark.joined(self.marks.pop(next(iter(self.marks))))
        self.marks[sender] = mark.joined(self.marks.get(sender, Mark()))
        self._abandoned_s.pop(sender, None)
        self._on_change()

    def _inherit_torn_counters(self, session: PullSession, merged: list[Entry]) -> None:
        """Await the writers of the counter parts that a peer passes on from an unfinished sync of its own."""
        for part in filter(_is_counter_part, merged):
            if part.seq > self._checkpoints.head_in(session.cut, part.origin):
                self._join(part.node, {part.origin: part.seq}, Mark(has_torn_counters=True))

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
        self._replica.has_torn_counters = any(mark.has_torn_counters for mark in self.marks.values())

    def _give_up(self, turn: Turn, sender: NodeId) -> None:
        """Stop treating the keyspaces of a sender's mark as half synced.

        If the sender may return, the mark's cut is kept so that the withheld versions stay hidden. This node and its
        peers may be the side that is cut off, and a false conflict would restore a deleted value permanently.
        """
        marks = dict(self.marks)
        mark = marks.pop(sender, Mark())
        is_withholding = self._replica.withheld.has_any_within(as_vector(mark.cut))
        if mark.has_torn_counters or (is_withholding and self._readiness().is_away(sender)):
            marks[sender] = Mark(mark.cut, has_torn_counters=mark.has_torn_counters)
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


def _may_tear_counter(session: PullSession, chunk: Chunk, merged: list[Entry]) -> bool:
    """Return whether a chunk that does not end its session may leave a counter with a sum that it never had."""
    if not any(map(_is_counter_part, merged)):
        return False
    if session.manifest is not None:
        return True
    # Rows exceed a chunk's usual size only to stay with their counter's entry, which comes last.
    entries = [entry for _, group in chunk.entries() for entry in group]
    has_only_rows = all(entry.keyspace == COUNTERS_KEYSPACE for entry in entries)
    return has_only_rows and sum(map(row_bytes, entries)) > SYNC_CHUNK_BYTES_MAX


def _is_counter_part(entry: Entry) -> bool:
    return entry.keyspace == COUNTERS_KEYSPACE or entry.is_counter


def _keyspace_of(entry: Entry) -> int:
    is_row = entry.keyspace in (SIBLINGS_KEYSPACE, MEMBERS_KEYSPACE)
    return int.from_bytes(entry.key[:8], "big") if is_row else entry.keyspace
