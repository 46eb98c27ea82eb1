"""For each member, the timestamp up to which it is known to have had all of this node's entries.

With this watermark, pre_horizon.py judges a TTL refresh that is older than the GC horizon and has no
`source`. If the refreshed value was written before the watermark, the
member had it and has since deleted or expired it. A later value is new to the member. The watermark errs on the
early side, so in doubt the value survives.
"""

from ..config import Config
from ..core.component import Component
from ..core.rows import RecordRow
from ..core.turn import Turn
from ..errors import RequestError
from ..hybrid_clock import HybridClock
from ..limits import PEER_WATERMARKS_MAX
from ..membership.cluster_view import ClusterView
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..types import NodeId
from .receiver import SyncReceiver

WATERMARK_RECORD = "parted"

CHECKS_PER_TOMBSTONE_AGE = 60
"""How often the watermarks are updated within the minimum lifetime of a tombstone. By default that is every 10 s."""


class PeerWatermarks(Component):
    """Tracks, per member, the timestamp up to which it has had all of this node's entries.

    Each check samples the local version vector and clock. The next check advances the watermark of every peer that
    has reached the sampled vector.
    """

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        clock: HybridClock,
        sync: SyncReceiver,
        cluster: ClusterView,
    ) -> None:
        self._replica = replica
        self._store = store
        self._clock = clock
        self._sync = sync
        self._cluster = cluster
        self._interval_s = config.tombstone_age_s / CHECKS_PER_TOMBSTONE_AGE
        self._watermarks = self._load()
        self._sampled_heads: dict[Origin, int] = {}
        self._sampled_hlc = 0
        """The latest local timestamp at the time when `_sampled_heads` was taken."""
        self._next_check_s = 0.0

    def synced_until(self, node: NodeId) -> int:
        """Return the timestamp up to which `node` has had every write that this node holds.

        An unknown node gets the lowest watermark of all, because its data came from one of the other members.
        """
        return self._watermarks.get(node, min(self._watermarks.values(), default=0))

    def tick(self, turn: Turn) -> None:
        if turn.now.mono_s < self._next_check_s:
            return
        self._next_check_s = turn.now.mono_s + self._interval_s
        self.end_turn(turn)
        caught_up = [node for node in self._sync.peer_heads if self._has_caught_up(node)]
        # Pin missing watermarks first, or a member that was partitioned at once would advance with the others.
        if caught_up:
            for node in self._cluster.data_peers():
                if node not in self._watermarks and len(self._watermarks) < PEER_WATERMARKS_MAX:
                    self._set_watermark(turn, node, self.synced_until(node))
        for node in caught_up:
            self._set_watermark(turn, node, self._sampled_hlc)
        if (heads := self._replica.versions.staged_heads()) != self._sampled_heads:
            self._sampled_heads, self._sampled_hlc = heads, self._clock.last

    def end_turn(self, turn: Turn) -> None:
        """Lower the watermarks if an old write has just arrived, or the clock was moved back.

        An entry that arrives with an old timestamp may be new to all other members too. So is every write after the
        clock has been moved back.
        """
        oldest_new_hlc = self._replica.new_writes.take_oldest_hlc()
        if not oldest_new_hlc and self._sampled_hlc <= self._clock.last:
            return
        bound = min(self._clock.last, (oldest_new_hlc or self._sampled_hlc) - 1)
        self._sampled_hlc = min(self._sampled_hlc, bound)
        for node in [node for node, timestamp in self._watermarks.items() if timestamp > bound]:
            self._set_watermark(turn, node, bound)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._watermarks = self._load()

    def _has_caught_up(self, node: NodeId) -> bool:
        is_later = self._sampled_hlc > self._watermarks.get(node, 0)
        return is_later and all(
            self._sync.peer_heads.head(node, origin) >= head for origin, head in self._sampled_heads.items()
        )

    def _set_watermark(self, turn: Turn, node: NodeId, timestamp: int) -> None:
        self._watermarks[node] = timestamp
        turn.stage(RecordRow(WATERMARK_RECORD, node, timestamp.to_bytes(8, "big")), can_wait=True)
        if len(self._watermarks) > PEER_WATERMARKS_MAX:
            oldest = min(self._watermarks, key=self._watermarks.__getitem__)
            del self._watermarks[oldest]
            turn.stage(RecordRow(WATERMARK_RECORD, oldest, None), can_wait=True)

    def _load(self) -> dict[NodeId, int]:
        stored = self._store.records(WATERMARK_RECORD).items()
        return {NodeId(node): int.from_bytes(timestamp, "big") for node, timestamp in stored}
