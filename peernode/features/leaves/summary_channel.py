"""The channel on which a leaf sends its status report, and its member sends its own name and any problem it has."""

from collections.abc import Callable, Iterable
from itertools import count

import msgspec
import trio

from peernode.protocol.features.leaves.link import LeafCloseReason, SetLeafSummary
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import LinkId

from ...api.api import Api, FeatureState
from ...responses import NodeFinding
from ...runtime.time_and_random import sleep_aligned
from .link import LeafLink
from .summary import (
    SUMMARY_BURST,
    SUMMARY_INTERVAL_S,
    TEXT_CHARS_MAX,
    SummarySchedule,
    summarize,
)
from .switchboard import SWITCHBOARD, ChannelHandler
from .token_bucket import TokenBucket

SUMMARY_CHECK_S = 2.0
"""How often each end of a leaf link checks whether the status that it has reported has changed."""
QUIET_CHECKS_MAX = 4
"""A leaf without problems runs its health checks only once in this many intervals of `SUMMARY_CHECK_S`.

It runs them sooner if the state of a `files` or `sql` command changes.
"""
PATIENCE_S = (60.0, 3600.0)
"""How long a leaf stays with a member that reports trouble, at first and at most.

The time doubles while the leaf finds no better member.
"""

HealthCheck = Callable[[Api], Iterable[NodeFinding]]
"""A function that returns all health problems of a node.

It depends on every feature, so the layer above the features passes it in as an argument.
"""


class UplinkNotes(msgspec.Struct):
    """What the I/O layer remembers about a leaf's link, such as the member's name and when the link was last lost."""

    member_name: str
    cut_off_s: float
    member_trouble: str = ""
    silent_s: Callable[[], float] = float
    """A function that returns how many seconds ago the member was last heard."""


UPLINK_NOTES = FeatureState(lambda api: UplinkNotes("", api.shared.started_s))


class SummaryReceiver(ChannelHandler):
    """On a member: receives the leaves' status reports, and sends them a description of this member.

    The description is the member's name, and on a second line why it may miss the other members' writes. A link that
    sends summaries at more than twice the allowed rate is closed, because a dropped summary would not be sent again.
    """

    def __init__(self, api: Api, channel: int) -> None:
        self._api, self._channel = api, channel
        self._rates: dict[LinkId, TokenBucket] = {}
        self._description = b""
        """The text with this member's name and problem, if any, that was last sent to all connected leaves.

        It is empty while `_announce_changes` does not run.
        """

    def on_up(self, link: LeafLink) -> None:
        self._rates[link.id] = TokenBucket(SUMMARY_INTERVAL_S / 2, SUMMARY_BURST)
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
            await sleep_aligned(SUMMARY_CHECK_S)
            if (description := self._describe()) != self._description:
                self._description = description
                for link in SWITCHBOARD.get(self._api).links.values():
                    link.send(self._channel, description)
        self._description = b""

    def _describe(self) -> bytes:
        node, trouble = self._api.node, ""
        states = {member.state for member in node.members.values()} - {MemberState.LEFT}
        if node.record.cannot_store:
            trouble = "cannot store writes"
        elif states and MemberState.ALIVE not in states:
            trouble = "reaches no other member"
        return f"{node.config.name}\n{trouble}".encode()


class SummarySender(ChannelHandler):
    """On a leaf: sends the leaf's status report, and closes the link if the member keeps reporting a problem.

    The first report on a link is delayed, because it would otherwise describe only the reconnection.
    """

    def __init__(self, api: Api, channel: int, check_health: HealthCheck) -> None:
        self._api = api
        self._channel = channel
        self._notes = UPLINK_NOTES.get(api)
        self._check_health = check_health
        self._patience_s = PATIENCE_S[0]

    def on_up(self, link: LeafLink) -> None:
        self._notes.silent_s = lambda: trio.current_time() - link.received_s
        self._api.runtime.nursery.start_soon(self._watch, link)

    def on_payload(self, link: LeafLink, payload: bytes) -> None:
        name, _, trouble = payload.decode(errors="replace").partition("\n")
        self._notes.member_name, self._notes.member_trouble = name[:TEXT_CHARS_MAX], trouble[:TEXT_CHARS_MAX]

    def on_down(self, link: LeafLink) -> None:
        self._notes.member_name, self._notes.cut_off_s = "", self._api.now().mono_s

    async def _watch(self, link: LeafLink) -> None:
        schedule = SummarySchedule(is_metered=self._api.node.record.is_metered)
        jitter, well_s = self._api.runtime.environment.random().uniform(0.5, 1), trio.current_time()
        quiet_reports: list[bytes | None] | None = None
        await trio.sleep(SUMMARY_CHECK_S)
        for check in count():
            if link.end is not None:
                return
            reports = [entry.value for _, entry in self._api.store.queries.ephemeral_entries()]
            now_s = trio.current_time()
            if reports != quiet_reports or not check % QUIET_CHECKS_MAX:
                current = summarize(self._api, list(self._check_health(self._api)))
                quiet_reports = None if current.problems else reports
                if summary := schedule.take(current, now_s):
                    link.send(self._channel, summary)
            if not self._notes.member_trouble:
                self._patience_s, well_s = PATIENCE_S[0], now_s
            elif now_s >= well_s + jitter * self._patience_s:  # the dialer tries the other members first
                self._patience_s = min(2 * self._patience_s, PATIENCE_S[1])
                link.close(None, f"the member {self._notes.member_trouble}")
            await sleep_aligned(SUMMARY_CHECK_S)
