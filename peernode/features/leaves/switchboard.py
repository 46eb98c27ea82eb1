"""Connects a daemon's leaf links to the handlers of their channels, and paces the work that the links cause."""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import count

import trio

from peernode.protocol.types import LinkId, NodeId

from ...api.api import Api, FeatureState
from ...net.tls_stream import TlsStream
from .limits import LEAF_TURNS_MAX, LEAF_WORK_S, LEAF_WORK_SHARE
from .link import Hello, LeafLink


class ChannelHandler:
    """The base class for the handler of one numbered channel, on all leaf links of a daemon."""

    def on_up(self, link: LeafLink) -> None:
        """Begin to serve a link whose ends have exchanged their HELLO frames."""

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        """Handle a payload. This may raise `ProtocolViolation`."""

    def on_down(self, link: LeafLink) -> None:
        """Forget a link that has ended."""


class Switchboard:
    """Passes the payloads of leaf links to their channels' handlers.

    A member has any number of links, and a leaf at most one.
    """

    def __init__(self, api: Api) -> None:
        self._nursery = api.runtime.nursery
        self.hello = Hello(api.node.config.network, api.node.config.compresses)
        self.links: dict[LinkId, LeafLink] = {}
        self.handlers: Mapping[int, ChannelHandler] = {}
        self._ids = count(1)
        self._turn = trio.Semaphore(LEAF_TURNS_MAX)
        self._worked_s = self._resume_s = 0.0

    def new_link(self, stream: TlsStream, peer: NodeId) -> LeafLink:
        return LeafLink(stream, LinkId(next(self._ids)), peer, self._nursery)

    async def serve(self, link: LeafLink) -> None:
        """Serve a link whose ends have exchanged their HELLO frames, until it ends."""
        self.links[link.id] = link
        try:
            for handler in self.handlers.values():
                await self.in_turn(link, partial(handler.on_up, link))
            await link.run(self._on_payload)
        finally:
            del self.links[link.id]
        for handler in self.handlers.values():
            handler.on_down(link)

    async def in_turn(self, link: LeafLink, work: Callable[[], None]) -> None:
        """Call `work` once the work that other links have queued earlier is done, unless `link` has ended by then.

        Without this queue, the work of a thousand reconnecting leaves would all come before the next heartbeat or
        request.
        """
        async with self._turn:
            while (started_s := trio.current_time()) < self._resume_s:  # noqa: ASYNC110
                await trio.sleep_until(self._resume_s)
            if link.end is None:
                work()
            self._worked_s += trio.current_time() - started_s
            if self._worked_s >= LEAF_WORK_S:
                pause_s, self._worked_s = min(self._worked_s, 1.0) * (1 / LEAF_WORK_SHARE - 1), 0.0
                self._resume_s = trio.current_time() + pause_s

    async def _on_payload(self, link: LeafLink, channel: int, payload: bytes) -> None:
        if (handler := self.handlers.get(channel)) is not None:  # a later version may have more channels
            await self.in_turn(link, partial(handler.on_payload, link, payload))


SWITCHBOARD = FeatureState(Switchboard)
