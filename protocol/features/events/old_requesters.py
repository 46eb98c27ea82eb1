"""Estimates whether a request of a node without permits (0.4 or earlier) is recent enough to start.

Such a request has neither a deadline nor the time at which it was sent. It can be late in only two cases, though: if
it arrives by replay, or if it arrives just after a long loss of contact with its author. A pause or suspend of this
node counts as a loss of contact. Any other request may start for `OLD_REQUEST_AGE_S_MAX` after its arrival.
"""

from __future__ import annotations

from math import inf

from ...core.turn import Turn
from ...limits import OLD_REQUEST_AGE_S_MAX, REQUESTS_INCOMING_MAX
from ...membership.cluster_view import ClusterView
from ...types import NodeId
from ...versions import PERMITS_SINCE
from .messages import EventBatch
from .replay_buffer import StreamId

SAMPLE_S = OLD_REQUEST_AGE_S_MAX / 6
"""How often this node records whether it can hear each member that gives no permits."""
BACKLOG_S = 10.0
"""For how long after a loss of contact delayed messages may still arrive."""


class OldRequesters:
    """Tracks the contact with each member that gives no permits, and until when each of its requests may start."""

    def __init__(self, cluster: ClusterView) -> None:
        self._cluster = cluster
        self._contact: dict[NodeId, tuple[float, float]] = {}
        """For each member without permits: when it was last heard, and until when delayed messages may arrive."""
        self._until_s: dict[tuple[NodeId, int, int], float] = {}
        self._sampled_s = -inf

    @property
    def deadline_s(self) -> float:
        return self._sampled_s + SAMPLE_S if self._contact else inf

    def tick(self, turn: Turn) -> None:
        if turn.now.mono_s >= self._sampled_s + SAMPLE_S:
            self._sampled_s = turn.now.mono_s
            nodes = self._cluster.peers_below(PERMITS_SINCE)
            self._contact = {node: self._sample(turn, node) for node in nodes}

    def on_events(self, turn: Turn, stream: StreamId, batch: EventBatch) -> None:
        """Record the time until which each request in a gossiped batch may start, if its author gives no permits."""
        if not self._cluster.is_below(stream[0], PERMITS_SINCE):
            return
        now_s = turn.now.mono_s
        contact_s, backlog_until_s = self._contact[stream[0]] = self._sample(turn, stream[0])
        if backlog_until_s <= now_s <= contact_s + OLD_REQUEST_AGE_S_MAX:
            for seq, body in enumerate(batch.events, batch.first_seq):
                if body.is_request:
                    self._until_s[*stream, seq] = now_s + OLD_REQUEST_AGE_S_MAX
            while len(self._until_s) > REQUESTS_INCOMING_MAX:
                del self._until_s[next(iter(self._until_s))]

    def valid_ms(self, turn: Turn, request: tuple[NodeId, int, int]) -> int:
        """Return for how much longer a request may start."""
        return int(1000 * max(0.0, self._until_s.get(request, -inf) - turn.now.mono_s))

    def _sample(self, turn: Turn, node: NodeId) -> tuple[float, float]:
        now_s = turn.now.mono_s
        contact_s, backlog_until_s = self._contact.get(node, (now_s, -inf))
        if not self._cluster.can_hear(node, turn.now.mono_s):
            return contact_s, backlog_until_s
        return now_s, now_s + BACKLOG_S if now_s - contact_s > OLD_REQUEST_AGE_S_MAX else backlog_until_s
