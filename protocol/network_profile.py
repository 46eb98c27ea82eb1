"""Network profiles: what a member says about its own link, so that all observers judge its silence by it."""

from __future__ import annotations

from enum import StrEnum


class Network(StrEnum):
    """The kind of link that a member has. Records carry the name, and an unknown name counts as `LAN`."""

    LAN = "lan"
    WAN = "wan"
    METERED = "metered"


DEAD_AFTER_S = {Network.LAN: 0.0, Network.WAN: 15.0, Network.METERED: 120.0}
"""For each profile, the longest outage that is not a death. With 0, only `Config.silence_s` applies."""

DEAD_AFTER_MIN_S, DEAD_AFTER_MAX_S = 2.0, 24 * 3600.0
"""The range of `Config.dead_after_s`. The failure detector itself needs nearly the minimum."""

SLACK_MAX_S = 5.0
PING_S, PING_MAX_S = 1.0, 30.0
"""The range of the interval between pings to a neighbor. Within it, four pings fit into a tolerated outage."""


def ping_interval_s(dead_after_s: float) -> float:
    """Return the interval between signs of life on a link whose slower end tolerates an outage of this length."""
    return min(max(PING_S, dead_after_s // 4), PING_MAX_S)


def is_return_urgent(silent_s: float, tolerated_s: float) -> bool:
    """Return whether a metered node dials at the usual rate, after this much of a tolerated outage.

    It does so at the beginning, because most outages are short, and at the end, to be back in time.
    """
    return silent_s <= tolerated_s and min(silent_s, tolerated_s - silent_s) <= DEAD_AFTER_S[Network.METERED]


def slack_s(dead_after_s: float) -> float:
    """Return how late a sign of life may be on a slow link. After an outage, it is also the time to reconnect."""
    return min(dead_after_s / 4, SLACK_MAX_S)
