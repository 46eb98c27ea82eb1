"""Queues the sync sessions of a store, and starts each when the disk and the other sessions allow it.

A session waits until the last rows of the previous one are durable, and while a manifest is being applied.
running_pulls.py decides which sessions may run side by side.
"""

from ..config import Config
from ..core.durability_queue import AwaitedCommit
from ..core.turn import Turn
from ..links.peer import PeerLink
from ..replica.replica import Replica
from ..types import node_text
from .chunk_timeouts import ChunkTimeouts
from .peer_records import SyncPeers
from .pull_requests import PullRequests
from .pull_session import (
    PullControl,
    PullQueue,
    PullSession,
    QueuedPull,
)
from .reconcile import Reconciler
from .running_pulls import RunningPulls
from .snapshot.transfer import SnapshotReceiver


class SessionScheduler:
    """Takes each pull from the queue to a running session, and removes the session when it ends or stalls."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        pulls: PullControl,
        peers: SyncPeers,
        running: RunningPulls,
        requests: PullRequests,
        reconciler: Reconciler,
        snapshots: SnapshotReceiver,
    ) -> None:
        self._config = config
        self._replica = replica
        self._pulls = pulls
        self._peers = peers
        self._requests = requests
        self._reconciler = reconciler
        self._snapshots = snapshots
        self.running = running
        self.queue = PullQueue()
        self.timeouts = ChunkTimeouts(config.sync_idle_s, lambda link: peers.links[link].transfer)
        self.start_at_s = float("inf")
        """When the next queued pull may start in parallel with the running sessions."""
        self.retry_at_s = float("inf")
        """When to pull from all peers again."""
        self.awaited_commit = AwaitedCommit()
        """The commit with the final rows of the previous session.

        The next session waits for it, or it would fetch those rows again.
        """

    def enqueue(self, turn: Turn, queued: QueuedPull) -> None:
        """Queue a pull if its link is up, and start the next session if one may start."""
        if queued.link in self._peers.links and not (
            queued.is_refetch and self._peers.is_witness(queued.link)
        ):
            self.queue.add(queued)
        self.start_next(turn)

    def start_next(self, turn: Turn) -> None:
        """Start queued pulls for as long as the running sessions and the disk allow it."""
        if self.is_storing or self._reconciler.is_active:
            return
        self._peers.on_sessions_stored()
        if not self.queue:
            return
        is_filling = self._replica.completeness.filling_error is not None
        startable = self.running.startable(self.queue)
        if is_filling and self.running:  # a re-fetch would duplicate the copy that is under way
            startable = (queued for queued in startable if not queued.is_refetch)
        if (queued := next(startable, None)) is None:
            return
        start_s = self.running.next_start_s(is_filling=is_filling)
        if turn.now.mono_s < start_s:
            self.start_at_s = start_s
        elif self._pulls.may_start(turn.now.mono_s):
            self.queue.remove(queued)
            self._start_session(turn, queued)
            self.start_next(turn)

    def _start_session(self, turn: Turn, queued: QueuedPull) -> None:
        """Make a queued pull a running session, and send its first request."""
        now_s = turn.now.mono_s
        session = self._requests.new_session(queued, now_s)
        self.running[queued.link] = session
        if (record := self._peers.by_link[queued.link]).unfinished_since_s is None:
            record.unfinished_since_s = now_s
        self.timeouts.restart(session, now_s)
        self._requests.send_first(turn, session, is_alone=len(self.running) == 1)

    def close(self, turn: Turn, session: PullSession) -> None:
        """Remove a session that has ended. The next one starts when the rows of this turn are durable."""
        self.running.pop(session.link, None)
        if session.link in self._peers.by_link:
            self._peers.by_link[session.link].unfinished_since_s = None
        if turn.rows:
            self.awaited_commit.wait_for(turn.commit_number)
        self.start_next(turn)

    def abort_and_requeue(self, turn: Turn, session: PullSession) -> None:
        """Give up a session that has stalled, and queue it again."""
        self._snapshots.abort(turn, session, "the transfer has stalled")
        turn.log("sync.gave_up", peer=node_text(session.node)[:8], rows=str(session.rows))
        del self.running[session.link]
        audits = session.refetch_above > 0 and not session.is_repair
        self.enqueue(
            turn, QueuedPull(session.link, is_refetch=audits, is_repair=session.is_repair, has_stalled=True)
        )

    def cancel(self, turn: Turn, link: PeerLink) -> None:
        """Discard the queued, running and paused sessions of a link."""
        self.queue.cancel(link.id)
        self.timeouts.reset(link.id)
        self.running.pop(link.id, None)
        self.running.paused.pop(link.id, None)
        if link.id in self._peers.by_link:
            self._peers.by_link[link.id].unfinished_since_s = None
        self.start_next(turn)

    def schedule_retry(self, turn: Turn, delay_s: float = 0.0) -> None:
        """Pull from all peers again after `delay_s`, which defaults to `Config.catch_up_s`."""
        self.retry_at_s = min(self.retry_at_s, turn.now.mono_s + (delay_s or self._config.catch_up_s))

    @property
    def is_storing(self) -> bool:
        """Whether the last rows of a finished session, or the blocks of a snapshot, are waiting for the disk."""
        return self.awaited_commit.is_pending or bool(self._replica.staging.blocks)
