"""Learns from heartbeats which peers have followed this node's steps of cluster time (see peer_lags.py).

A node applies a step only after it has moved its TTLs. So once a peer shows our time, and our stores have its writes,
its TTLs are right here. A member without a direct link shows nothing, and the linked peers stand for it while it is
alive, or one of them still passes its clock on.
"""

from collections.abc import Callable

from ..clock import AHEAD_MAX_MS, ClusterTime
from ..clock_ranks import split_rank
from ..core.component import Component
from ..core.turn import Turn
from ..links.peer import PeerLink
from ..membership.cluster_view import ClusterView
from ..membership.record import Heartbeat
from ..peer_lags import Frame
from ..types import NodeId
from ..versions import CORRECTIONS_SINCE


class PeerTimes(Component):
    """Updates `ClusterTime.lags`. `is_time_shared` is false on a leaf until its member vouches for the time.

    `is_beyond_relays` tells the members that are connected only through a chain of others, and so are never alive.
    """

    def __init__(
        self,
        time: ClusterTime,
        cluster: ClusterView,
        is_time_shared: Callable[[], bool],
        is_beyond_relays: Callable[[NodeId], bool],
    ) -> None:
        self._time, self._cluster = time, cluster
        self._is_beyond_relays = is_beyond_relays
        self._is_time_shared = is_time_shared
        self._lags, self._steps = time.lags, time.steps
        self._shown: dict[NodeId, Frame] = {}
        """The frame of each linked peer's last heartbeat."""

    def measure(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat, round_trip_ms: float) -> None:
        """Note the cluster time of a heartbeat. An older peer tells none, and moves no TTL that could be awaited."""
        if round_trip_ms > AHEAD_MAX_MS or link.established.is_witness:
            return
        frame_ms = self._steps.target_ms
        if link.established.version >= CORRECTIONS_SINCE:
            peer_ms = split_rank(heartbeat.steady_ms)[0] + heartbeat.correction_ms + int(round_trip_ms)
            frame_ms = self._steps.frame_ms + peer_ms - self._time.time_ms(turn.now)
        shown = self._shown[link.peer] = Frame(frame_ms)
        known = self._lags.behind.get(link.peer, self._lags.common)
        if self._lags.is_behind(shown) and shown.frame_ms < known.frame_ms:
            self._lags.behind[link.peer] = shown
        self._accept(link.peer, shown, turn.now.mono_s)

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        self._shown.pop(node, None)

    def tick(self, turn: Turn) -> None:
        lags, cluster = self._lags, self._cluster
        if self._steps.is_delaying or not self._is_time_shared():
            return
        has_lags = lags.behind or lags.is_behind(lags.common)
        peers = (
            [node for node in cluster.remaining_peers() if not cluster.is_witness(node)] if has_lags else []
        )
        lags.settle(sorted(peers), is_confirmed=self._time.is_confirmed)
        if not (lags.behind and self._shown):
            return
        distant = lags.behind.keys() if cluster.needs_relay() else cluster.indirect_peers()
        connected = (*filter(cluster.is_alive, distant), *filter(self._is_beyond_relays, lags.behind))
        stand_ins = dict.fromkeys(connected, min(self._shown.values()))
        for node, shown in (stand_ins | self._shown).items():
            self._accept(node, shown, turn.now.mono_s)

    def _accept(self, node: NodeId, shown: Frame, now_s: float) -> None:
        """Bring a peer's frame forward, if the TTLs that it has moved there have arrived."""
        known = self._lags.behind.get(node, self._lags.common)
        is_later = self._lags.is_behind(known) and shown.frame_ms > known.frame_ms
        if is_later and all(store.has_writes_of(node, now_s) for store in self._steps.holders):
            self._lags.behind[node] = shown
