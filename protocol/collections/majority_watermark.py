"""Tracks the time up to which this node has received every write of a majority of the cluster's members.

The expiry of a collection may only be finalized with that evidence (see sweeper.py). An open link does not prove
it: a process that was suspended for an hour resumes with all its links. Members that were declared dead still count
towards the cluster size, because they may be serving clients on the other side of a partition.
"""

from math import inf

from ..antientropy.receiver import SyncReceiver
from ..clock import ClusterTime
from ..clock_ranks import split_rank
from ..core.component import Component
from ..core.turn import Turn
from ..limits import TOMBSTONE_AGE_S
from ..links.peer import PeerLink
from ..membership.cluster_view import ClusterView
from ..membership.record import Heartbeat
from ..replica.replica import Replica
from ..replica.store import Origin
from ..types import Instant, NodeId
from .format_upgrade import FormatGate

SAMPLES_PER_AGE = 60
"""How many times a peer's version vector is sampled per tombstone retention period: every 10 s by default."""


class MajorityWatermark(Component):
    """Computes the time up to which this node has all writes of a majority of the members.

    It samples a peer's version vector at a heartbeat. Once the local vector covers the sample, this node is in sync
    with that peer up to the time of the heartbeat. `age_s` is the tombstone retention period. Nothing is sampled
    until the cluster stores collections as rows.
    """

    def __init__(
        self,
        replica: Replica,
        sync: SyncReceiver,
        cluster: ClusterView,
        time: ClusterTime,
        age_s: float,
        gate: FormatGate,
    ) -> None:
        self._replica = replica
        self._sync = sync
        self._cluster = cluster
        self._time = time
        self._interval_s, self._gate = age_s / SAMPLES_PER_AGE, gate
        self._samples: dict[NodeId, tuple[float, int, dict[Origin, int]]] = {}
        """The pending sample of each connected peer: (when to check it, heartbeat time, version vector)."""
        self._synced_ms: dict[NodeId, int] = {}
        self._ask_s = 0.0 if age_s < TOMBSTONE_AGE_S else inf

    def time_ms(self, now: Instant) -> int:
        """Return the cluster time up to which this node has all writes of a majority, or 0 if unknown."""
        needed = (len(self._cluster.remaining_peers()) + 1) // 2
        if (
            self._cluster.needs_relay() or self._cluster.indirect_peers()
        ) and self._cluster.expected_count() >= needed:
            # A large cluster, or a site behind NAT, links each node to a few members.
            needed = min(needed, len(self._samples) // 2 + 1)
        if needed == 0:
            return self._time.time_ms(now)
        times = sorted(self._synced_ms.values())
        return times[-needed] if len(times) >= needed else 0

    def tick(self, turn: Turn) -> None:
        """Ask for heartbeats if the retention period is shortened, so that those of an idle link are too rare."""
        if (now_s := turn.now.mono_s) >= self._ask_s:
            self._ask_s = now_s + self._interval_s / 2
            for node, sample in self._samples.items():
                if now_s >= sample[0]:
                    self._cluster.ask_for_heartbeat(node, now_s)

    def on_heartbeat(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat) -> None:
        sample = self._samples.get(link.peer)
        if (sample and turn.now.mono_s < sample[0]) or self._sync.is_catching_up or not self._gate.has_rows:
            return
        if sample is not None:
            if any(
                self._replica.versions.checkpoints.head_of(origin) < head
                for origin, head in sample[2].items()
            ):
                return
            self._synced_ms[link.peer] = sample[1]
        sent_ms = min(split_rank(heartbeat.steady_ms)[0], self._time.time_ms(turn.now))
        heads = dict(self._sync.peer_heads.get(link.peer, {}))
        self._samples[link.peer] = turn.now.mono_s + self._interval_s, sent_ms, heads

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        self._samples.pop(node, None)
        self._synced_ms.pop(node, None)
