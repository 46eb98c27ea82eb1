"""Detects peers with a slow or lossy network path.

To the protocol, a bad path looks like a stalled process or a firewall. The kernel acknowledges TCP segments
whatever the process is doing, so its round-trip time and retransmission count distinguish the cases.
"""

from collections.abc import Callable

from peernode.protocol.types import NodeId

from ..limits import PATH_DEGRADED_S, PATH_RETRANSMIT_FRACTION, PATH_RETRANSMITS_MIN, PATH_SLOW_S
from ..net.tcp_info import PathStats


class LinkQuality:
    """Remembers slow or lossy paths to peers for `PATH_DEGRADED_S`, since links over them seldom last."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._degraded: dict[NodeId, tuple[float, str]] = {}

    def record(self, peer: NodeId, stats: PathStats | None) -> None:
        if stats is not None and (reason := degradation_reason(stats)):
            self._degraded[peer] = self._now_s(), reason

    def degraded_paths(self) -> dict[NodeId, str]:
        """Return a description of the problem for each peer whose network path was recently slow or lossy."""
        self._degraded = {
            peer: degraded
            for peer, degraded in self._degraded.items()
            if self._now_s() < degraded[0] + PATH_DEGRADED_S
        }
        return {peer: reason for peer, (_, reason) in self._degraded.items()}


def degradation_reason(stats: PathStats) -> str:
    """Return why a network path counts as slow or lossy, or "" if it is healthy.

    A complete outage does not count as lossy: with exponential backoff, it causes only a few retransmissions.
    """
    if stats.round_trip_s >= PATH_SLOW_S:
        return f"the round-trip time is {stats.round_trip_s:.1f} s"
    if stats.retransmitted >= max(PATH_RETRANSMITS_MIN, PATH_RETRANSMIT_FRACTION * stats.sent):
        return f"{100 * stats.retransmitted // stats.sent} % of the packets are retransmitted"
    return ""
