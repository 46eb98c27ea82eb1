"""The channel on which the ends of a link describe themselves: a leaf sends its summary, and a member its name."""

from __future__ import annotations

import trio

from peernode.protocol.leaves.link import LeafCloseReason, SetLeafSummary
from peernode.protocol.types import LinkId

from ..api.api import Api
from ..api.leaves.claims import UPLINK_NOTES
from ..api.leaves.summary import (
    METERED_SUMMARY_INTERVAL_S,
    SUMMARY_INTERVAL_S,
    TEXT_CHARS_MAX,
    SummaryRate,
    encode_summary,
    summarize,
)
from .link import LeafLink

SUMMARY_CHECK_S = 2.0
"""How often a connected leaf checks whether its summary has changed."""


class SummaryReceiver:
    """The member's end. It closes a link that exceeds twice the rate, because a dropped summary is not sent again."""

    def __init__(self, api: Api, channel: int) -> None:
        self._api, self._channel = api, channel
        self._rates: dict[LinkId, SummaryRate] = {}

    def on_up(self, link: LeafLink) -> None:
        self._rates[link.id] = SummaryRate(SUMMARY_INTERVAL_S / 2)
        link.send(self._channel, self._api.node.config.name.encode())

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        if self._rates[link.id].take(self._api.now().mono_s):
            self._api.runtime.dispatch(SetLeafSummary(link.id, payload))
        else:
            link.close(LeafCloseReason.PROTOCOL, "the leaf sends its summary too often")

    def on_down(self, link: LeafLink) -> None:
        self._rates.pop(link.id, None)


class SummarySender:
    """The leaf's end. It delays a link's first summary, which would otherwise describe the reconnection."""

    def __init__(self, api: Api, channel: int) -> None:
        self._api, self._channel, self._notes = api, channel, UPLINK_NOTES.get(api)

    def on_up(self, link: LeafLink) -> None:
        self._api.runtime.nursery.start_soon(self._send_changes, link)

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        self._notes.member_name = payload[:TEXT_CHARS_MAX].decode(errors="replace")

    def on_down(self, link: LeafLink) -> None:
        self._notes.member_name, self._notes.cut_off_s = "", self._api.now().mono_s

    async def _send_changes(self, link: LeafLink) -> None:
        is_metered = self._api.node.record.is_metered
        rate, sent = SummaryRate(METERED_SUMMARY_INTERVAL_S if is_metered else SUMMARY_INTERVAL_S), b""
        while True:
            await trio.sleep(SUMMARY_CHECK_S)
            if link.end is not None:
                return
            summary = encode_summary(summarize(self._api))
            if summary != sent and rate.take(self._api.now().mono_s):
                link.send(self._channel, sent := summary)
