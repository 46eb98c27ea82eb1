"""Best-effort messages to single members.

A message to a member without a link is dropped. The protocol retries every request that matters.
"""

from collections.abc import Callable

from ...core.turn import Turn
from ...types import LinkId, NodeId, Payload


def first_request_id(run: int) -> int:
    """Return the starting request id for a run (one start of this node).

    Each run uses its own range of ids, because peers may still respond to requests from before a restart.
    """
    return (run & 0xFFFFFFFF) << 30


class Unicast:
    """Sends best-effort messages to single members.

    `link_to` returns the link to a member. If there is none, it returns None and triggers a dial.
    """

    def __init__(self, link_to: Callable[[NodeId], LinkId | None]) -> None:
        self._link_to = link_to

    def send(self, turn: Turn, to: NodeId, message: Payload) -> bool:
        """Send a message to a member if there is a link to it. Return whether there was one."""
        link = self._link_to(to)
        if link is not None:
            turn.send((link,), message)
        return link is not None

    def send_when_durable(self, turn: Turn, to: NodeId, message: Payload) -> None:
        """Send a message that reports stored state, once all staged rows are durable."""
        link = self._link_to(to)
        if link is not None:
            turn.send_after_commit((link,), message)
