"""Lets the nodes tell each other who has waited longest for a lock, so that waiters take turns across nodes.

The messages are hints. They are neither stored nor relayed, and no grant depends on them for its safety.
"""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from ..core.component import Component, InputHandler, MessageHandler
from ..core.effects import Notification
from ..core.turn import Turn
from ..inputs import Input
from ..limits import KEY_BYTES_MAX
from ..links.peer import PeerLink
from ..types import LinkId, NodeId, Payload
from ..versions import LOCK_WAITERS_SINCE
from ..wire.registry import MessageRoute, MessageStream
from .lock_record import JsonSafeInt


class FirstWaiter(Payload, frozen=True):
    """The ticket of the sender's first waiter for the lock `name`, or 0 if it has none. A lower ticket is earlier."""

    name: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES_MAX)]
    ticket: JsonSafeInt


class AnnounceWaiter(Input, frozen=True):
    """Send `waiter` to all linked members."""

    waiter: FirstWaiter


class WaiterAnnounced(Notification, frozen=True):
    """The member `node` has sent `waiter`."""

    node: NodeId
    waiter: FirstWaiter


ROUTES = (MessageRoute(139, FirstWaiter, MessageStream.LINK, LOCK_WAITERS_SINCE),)


class LockWaiters(Component):
    """Carries the announcements between the lock queues of the shell and those of its peers."""

    def __init__(self, links: Mapping[LinkId, PeerLink]) -> None:
        self._links = links

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {AnnounceWaiter: self._announce}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {FirstWaiter: lambda turn, link, _, waiter: turn.emit(WaiterAnnounced(link.peer, waiter))}

    def _announce(self, turn: Turn, request: AnnounceWaiter) -> None:
        links = (link for link in self._links.values() if link.established.version >= LOCK_WAITERS_SINCE)
        turn.send((link.id for link in links), request.waiter)
