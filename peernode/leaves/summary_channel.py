"""The channel on which the ends of a link describe themselves: a leaf sends its summary, and a member its name."""

from __future__ import annotations

import trio

from peernode.protocol.leaves.link import LeafCloseReason, SetLeafSummary
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import LinkId

from ..api.api import Api
from ..api.leaves.claims import UPLINK_NOTES
from ..api.leaves.summary import (
    SUMMARY_INTERVAL_S,
    TEXT_CHARS_MAX,
    SummaryRate,
    SummarySchedule,
    summarize,
)
from .link import LeafLink
from .switchboard import SWITCHBOARD

SUMMARY_CHECK_S = 2.0
"""How often a connected leaf checks whether its summary has changed, and a member its own description."""


class SummaryReceiver:
    """The member's end, which sends its name, and on a second line why it may miss the other members' writes.

    It closes a link that exceeds twice the rate, because a dropped summary is not sent again.
    """

    def __init__(self, api: Api, channel: int) -> None:
        self._api, self._channel = api, channel
        self._rates: dict[LinkId, SummaryRate] = {}
        self._description = b""
        """What every link was told last. It is empty while `_announce_changes` does not run."""

    def on_up(self, link: LeafLink) -> None:
        self._rates[link.id] = SummaryRate(SUMMARY_INTERVAL_S / 2)
        if not self._description:
            self._description = self._describe()
            self._api.runtime.start_task(self._announce_changes)
        link.send(self._channel, self._description)

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        if self._rates[link.id].take(self._api.now().mono_s):
            self._api.runtime.dispatch(SetLeafSummary(link.id, payload))
        else:
            link.close(LeafCloseReason.PROTOCOL, "the leaf sends its summary too often")

    def on_down(self, link: LeafLink) -> None:
        self._rates.pop(link.id, None)

    async def _announce_changes(self) -> None:
        while self._rates:
            await trio.sleep(SUMMARY_CHECK_S)
            if (description := self._describe()) != self._description:
                self._description = description
                for link in SWITCHBOARD.get(self._api).links.values():
                    link.send(self._channel, description)
        self._description = b""

    def _describe(self) -> bytes:
        node, trouble = self._api.node, ""
        states = {it.state for it in node.members.values()} - {MemberState.LEFT}
        if node.record.cannot_store:
            trouble = "cannot store writes"
        elif states and MemberState.ALIVE not in states:
            trouble = "reaches no other member"
        return f"{node.config.name}\n{trouble}".encode()


class SummarySender:
    """The leaf's end. It delays a link's first summary, which would otherwise describe the reconnection."""

    def __init__(self, api: Api, channel: int) -> None:
        self._api, self._channel, self._notes = api, channel, UPLINK_NOTES.get(api)

    def on_up(self, link: LeafLink) -> None:
        self._api.runtime.nursery.start_soon(self._send_changes, link)

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        name, _, trouble = payload.decode(errors="replace").partition("\n")
        self._notes.member_name, self._notes.member_trouble = name[:TEXT_CHARS_MAX], trouble[:TEXT_CHARS_MAX]

    def on_down(self, link: LeafLink) -> None:
        self._notes.member_name, self._notes.cut_off_s = "", self._api.now().mono_s

    async def _send_changes(self, link: LeafLink) -> None:
        schedule = SummarySchedule(is_metered=self._api.node.record.is_metered)
        while True:
            await trio.sleep(SUMMARY_CHECK_S)
            if link.end is not None:
                return
            if summary := schedule.take(summarize(self._api), self._api.now().mono_s):
                link.send(self._channel, summary)
