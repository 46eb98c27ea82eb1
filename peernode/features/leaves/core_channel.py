"""Channel 0 of the leaf link, which carries the replication messages of `protocol/features/leaves/`."""

from functools import partial

from peernode.protocol.features.leaves.link import (
    CloseLeafLink,
    LeafConnected,
    LeafLinkDown,
    LeafLinkDrained,
    LeafPayloadReceived,
    SendLeafPayload,
    UplinkConnected,
)

from ...api.api import Api
from .link import LeafLink
from .standing import StandingReporter
from .switchboard import SWITCHBOARD, ChannelHandler


class CoreChannel(ChannelHandler):
    """Passes the events of leaf links to the sans-IO core, and sends payloads or closes links when it says so."""

    def __init__(self, api: Api, channel: int) -> None:
        self._dispatch = api.runtime.dispatch
        self._board = SWITCHBOARD.get(api)
        self._channel = channel
        api.runtime.subscribe(SendLeafPayload, self._send)
        api.runtime.subscribe(CloseLeafLink, self._close)
        self._reporter = StandingReporter(api)

    def on_up(self, link: LeafLink) -> None:
        if link.user:
            self._dispatch(LeafConnected(link.id, link.peer, link.user, round(1000 * link.silence_s)))
        else:
            self._dispatch(UplinkConnected(link.id, link.peer, link.cluster))

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        self._dispatch(LeafPayloadReceived(link.id, payload))

    def on_down(self, link: LeafLink) -> None:
        self._dispatch(LeafLinkDown(link.id))

    def _send(self, effect: SendLeafPayload) -> None:
        if (link := self._board.links.get(effect.link)) is not None:
            on_sent = partial(self._board.in_turn, link, partial(self._dispatch, LeafLinkDrained(link.id)))
            link.send(self._channel, effect.payload, on_sent if effect.reports_drain else None)

    def _close(self, effect: CloseLeafLink) -> None:
        if (link := self._board.links.get(effect.link)) is not None:
            link.close(effect.reason, effect.detail, tells_peer=True)
