"""Sends keepalives to the peers while long-running work blocks the event loop and delays heartbeats.

A keepalive uses the next message sequence number on each link. It must therefore not be sent while another message
is numbered but not yet queued: the peer would reject that message as a replay.
"""

from collections.abc import Callable, Mapping

import trio

from peernode.protocol.core.effects import Send
from peernode.protocol.node import Node
from peernode.protocol.types import LinkId

from ..limits import KEEPALIVE_INTERVAL_S
from ..net.link import Link


class Keepalives:
    """Sends keepalives to all peers while the event loop is blocked.

    `tick_due_s` returns when the node's next timer tick is due, which is no later than its next heartbeat.
    """

    def __init__(self, node: Node, links: Mapping[LinkId, Link], tick_due_s: Callable[[], float]) -> None:
        self._node = node
        self._links = links
        self._tick_due_s = tick_due_s
        self._sent_s = 0.0

    def send(self) -> None:
        """Write a keepalive to all links immediately."""
        self._sent_s = trio.current_time()
        send = self._node.keepalive()
        assert isinstance(send, Send)
        for link in filter(None, map(self._links.get, send.links)):
            link.send(send.frame, bulk=False)  # if the queue is full, the next heartbeat closes the link
            link.flush(is_urgent=True)

    def send_if_late(self) -> None:
        """Send a keepalive if the tick is overdue, at most once per interval. Long loops call this."""
        if trio.current_time() > max(self._tick_due_s(), self._sent_s) + KEEPALIVE_INTERVAL_S:
            self.send()
