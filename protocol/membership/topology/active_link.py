"""An established link to a peer, and the measurement of its round-trip time.

Each heartbeat echoes the timestamps of the heartbeats that its sender has received, and says how long it has held
them. The rest of the time since such a timestamp is the round trip.
"""

from math import inf

import msgspec

from ...types import LinkId, NodeId
from ..record import PREFIX_BYTES, Echo, Heartbeat


class ActiveLink(msgspec.Struct):
    """An established link to a peer, with its liveness and latency measurements."""

    link: LinkId
    run: int
    address: str | None  # the address that we dialed; None if the peer dialed us
    last_rx_s: float  # from when the peer counts as silent; in the future while no sign of life is due
    since_s: float
    warmup_factor: float = 1.0  # random per link, so that the warm-up delays do not end together
    dialled_at: tuple[int, bytes] = (0, b"")  # orders duplicate links equally at both ends
    via: NodeId | None = None  # the relay, if the link has one
    timestamp_ms: int = 0  # the timestamp of the peer's last heartbeat, to be echoed
    heartbeat_received_s: float = 0.0
    rtt_ms: float | None = None
    echoed_ms: int = 0  # the timestamp of our latest heartbeat that the peer has echoed
    heard_s: float = -inf  # when the last byte arrived
    probe_started_s: float | None = None  # None if no probe is in flight
    probe_due_s: float = 0.0  # the earliest time for the next probe
    answered_probes: int = 0  # counted since the last byte received on this link

    def on_heartbeat(self, heartbeat: Heartbeat, me: NodeId, now_s: float) -> float | None:
        """Record a peer's heartbeat. Return the round-trip time in ms, or None if it echoes none of ours."""
        self.timestamp_ms = heartbeat.timestamp_ms
        self.heartbeat_received_s = now_s
        echo = heartbeat.echoes_by_prefix.get(me[:PREFIX_BYTES])
        if echo is None:
            return None
        _, self.echoed_ms, held_ms = echo
        self.rtt_ms = max(0.0, now_s * 1000 - self.echoed_ms - held_ms)
        return self.rtt_ms

    def echo(self, peer: NodeId, now_s: float) -> Echo:
        """Return the echo (receipt) for the last heartbeat of `peer`, which is the node at the other end."""
        return peer[:PREFIX_BYTES], self.timestamp_ms, int((now_s - self.heartbeat_received_s) * 1000)
