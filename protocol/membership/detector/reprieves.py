"""Gives silent members more time after an outage of this node, during which they could not have reached it.

A node is *away* while it is stopped, paused, or without a majority of the members. That time does not count toward a
member's tolerated outage, and afterwards the member gets the time to dial again. A member whose tolerated outage is
over gets no further time to dial. If this node's own link keeps failing, that delays another member's death, but
cannot prevent it.
"""

from math import inf

import msgspec

from ...config import Config
from ...network_profile import SLACK_MAX_S, longest_redial_s
from ...types import NodeId
from ..table import Member, MemberTable


class Reprieve(msgspec.Struct, frozen=True):
    """The extended deadlines of a member. They apply unless it has given a sign of life after `granted_s`."""

    granted_s: float
    tolerated_until_s: float
    due_s: float


class Reprieves:
    """Decides by when a member that cannot be probed must have a link again."""

    def __init__(self, config: Config, table: MemberTable) -> None:
        self._config, self._table = config, table
        self._granted: dict[NodeId, Reprieve] = {}

    def due_s(self, member: Member) -> float:
        return self._current(member, self.silent_since_s(member)).due_s

    def silent_since_s(self, member: Member) -> float:
        """Return the time of a member's last sign of life, whether this node or a peer has received it.

        A peer keeps reporting contact for `silence_s` after the last sign of life, so that time is subtracted.
        """
        return max(member.last_seen_s - member.excused_s, member.heard_until_s - self._config.silence_s)

    def tolerated_s(self, member: Member) -> float:
        return max(self._config.unlinked_s, member.record.dead_after_s)

    def on_return(self, away_since_s: float, now_s: float) -> None:
        """Extend all members' deadlines after an outage of this node that began at `away_since_s`."""
        self._granted = {
            node: self._extend(member, away_since_s, now_s) for node, member in self._table.members.items()
        }

    def on_local_pause(self, lag_s: float, now_s: float) -> None:
        """Extend the members' deadlines by `lag_s`, the length of a pause of this process.

        If the pause was so long that peers have closed their links, they also get the time to dial again. Data that
        is read right after such a pause was sent before it, and so does not end a reprieve.
        """
        self._granted = {
            node: Reprieve(
                reprieve.granted_s + lag_s, reprieve.tolerated_until_s + lag_s, reprieve.due_s + lag_s
            )
            for node, reprieve in self._granted.items()
        }
        if lag_s + self._config.silence_s >= self._config.silent_link_close_s:
            self.on_return(now_s - lag_s, now_s)
            read_by_s = now_s + SLACK_MAX_S + self._config.silence_s
            for node, reprieve in self._granted.items():
                self._granted[node] = msgspec.structs.replace(reprieve, granted_s=read_by_s)

    def _current(self, member: Member, silent_s: float) -> Reprieve:
        granted = self._granted.get(member.node)
        until_s = silent_s + self.tolerated_s(member)
        if granted is None or silent_s > granted.granted_s:
            return Reprieve(-inf, until_s, until_s)
        return Reprieve(
            granted.granted_s, max(until_s, granted.tolerated_until_s), max(until_s, granted.due_s)
        )

    def _extend(self, member: Member, away_since_s: float, now_s: float) -> Reprieve:
        silent_s = min(self.silent_since_s(member), now_s)
        before = self._current(member, silent_s)
        excused_s = max(0.0, now_s - max(away_since_s, silent_s, before.granted_s))
        until_s = before.tolerated_until_s + excused_s
        redialed_s = min(now_s, until_s) + self._redial_s(member, now_s - away_since_s)
        return Reprieve(max(now_s, before.granted_s), until_s, max(before.due_s + excused_s, redialed_s))

    def _redial_s(self, member: Member, away_s: float) -> float:
        """Return how long a member may take to dial this node, after this node has been away for `away_s`.

        After a short absence, the member has not slowed its dials yet. A node that has just started cannot know how
        long it was away, and has to assume a long absence.
        """
        config = self._config
        if away_s + config.silence_s < config.silent_link_close_s:
            return config.unlinked_s
        return longest_redial_s(max(member.record.dead_after_s, config.outage_s))
