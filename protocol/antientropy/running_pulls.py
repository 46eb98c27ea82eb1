"""Decides which sync sessions of a store run side by side, so that a slow peer delays only itself.

A session has the store to itself for `SYNC_SHARE_S`. Most finish in that time, and leave the next ones little to
fetch. After that, a session with another peer may start. If its first chunk shows that both would bring mostly the
same entries, one of them stops until the other has ended, so a backlog is not fetched from every peer.

A slow peer also need not send its backlog to every node separately. After each slow chunk, a node exchanges what it
has with a few peers that lack the backlog too. A session is *overtaken* if one of those peers delivers its entries
first. It then pauses for as long as the entries keep coming from there. The node that is furthest ahead is never
overtaken, and gets the slow link to itself.

No other session runs during a snapshot, or while entries are removed because a peer has purged their tombstones
(reconcile.py).
"""

from collections.abc import Callable, Iterator
from math import inf

from msgspec.structs import replace

from ..core.rows import Entry
from ..limits import SYNC_SESSIONS_MAX, SYNC_SHARE_S
from ..replica.store import Origin
from ..types import LinkId
from .pull_session import PullQueue, PullSession, QueuedPull

FASTER_FACTOR = 4
"""How many times faster a session must get a chunk than an earlier one in order to replace it."""


class RunningPulls(dict[LinkId, PullSession]):
    """The running sessions, oldest first. `head_of` returns the store's own head of an origin."""

    def __init__(self, head_of: Callable[[Origin], int]) -> None:
        super().__init__()
        self._head_of = head_of
        self.paused: dict[LinkId, PullSession] = {}
        """The sessions that are paused because other peers delivered their entries first.

        Their links get no new session until `resume_s`.
        """

    def on_merged(self, source: PullSession, origin: Origin, entries: list[Entry], now_s: float) -> None:
        """Record that `source` has brought new entries, which other sessions may have been about to bring."""
        for session in self.values():
            if session is not source:
                session.overtaken_rows += session.count_awaited(origin, entries)
        for session in self.paused.values():
            if session.count_awaited(origin, entries):
                session.last_progress_s = now_s

    def pause_if_overtaken(self, session: PullSession, chunk_rows: int, merged_rows: int) -> bool:
        """Pause a slow session if other peers delivered most of its last chunk first. Return whether it is paused."""
        overtaken_rows, session.overtaken_rows = session.overtaken_rows, 0
        if (
            session.last_wait_s <= SYNC_SHARE_S
            or 2 * min(overtaken_rows, chunk_rows - merged_rows) <= chunk_rows
        ):
            return False
        self.paused[session.link] = self.pop(session.link)
        return True

    def resume_s(self, session: PullSession) -> float:
        """Return when a paused session may start again.

        That is at once if the store has reached the session's cut. Otherwise it is when the other peers have
        delivered none of its entries for about twice as long as its last chunk took.
        """
        if all(self._head_of(origin) >= head for origin, head in session.cut.items()):
            return session.last_progress_s
        return session.last_progress_s + 2 * (session.last_wait_s + SYNC_SHARE_S)

    def has_slow(self, now_s: float) -> bool:
        return bool(self.paused) or any(
            session.chunk_wait_s(now_s) > SYNC_SHARE_S for session in self.values()
        )

    def next_start_s(self, *, is_filling: bool) -> float:
        """Return when another session may start in parallel with the running ones, or infinity if none may.

        A filling store gains nothing from a second session unless its source is slow, so for it only the wait for the
        next chunk counts, and not the age of the session.
        """
        may_be_snapshot = any(
            session.snapshot or (session.accepts_snapshot and not session.next_index)
            for session in self.values()
        )
        if may_be_snapshot or len(self) >= SYNC_SESSIONS_MAX:
            return inf
        since_s = (session.waiting_since_s if is_filling else session.started_s for session in self.values())
        return max(since_s, default=-inf) + SYNC_SHARE_S

    def startable(self, queue: PullQueue) -> Iterator[QueuedPull]:
        """Yield the queued pulls that the running sessions do not hold up.

        Stalled sessions are repeated one at a time, or their late chunks would pile up on this node's own link.
        """
        ids = {session.id for session in self.values()}
        awaits_response = any(not session.next_index for session in self.values())
        for pull in queue:
            if (
                pull.link not in self
                and pull.link not in self.paused
                and pull.after_session not in ids
                and not (pull.has_stalled and awaits_response)
            ):
                yield pull

    def redundant(self, new: PullSession, now_s: float) -> Iterator[tuple[PullSession, QueuedPull]]:
        """Yield each session that should stop because another one delivers mostly the same entries.

        Call this when the cut of `new` has become known. Each session is yielded with the pull that resumes it later.
        """
        for old in [session for session in self.values() if session is not new and not session.refetch_above]:
            is_faster = old.chunk_wait_s(now_s) > max(SYNC_SHARE_S, FASTER_FACTOR * new.last_wait_s)
            if not is_faster and self._is_mostly_within(new, old):
                yield new, replace(new.queued, after_session=old.id)
                return
            if is_faster and self._is_mostly_within(old, new):
                yield old, replace(old.queued, after_session=new.id)

    def _is_mostly_within(self, session: PullSession, other: PullSession) -> bool:
        """Return whether the cut of `other` includes most of the sequence numbers that `session` has yet to bring."""
        lacking = shared = 0
        for origin, head in session.cut.items():
            held = max(self._head_of(origin), session.resume_vector.get(origin, 0))
            lacking += max(0, head - held)
            shared += max(0, min(head, other.cut.get(origin, 0)) - held)
        return 2 * shared > lacking
