"""Network profiles: the kind of network (LAN, WAN or metered) that a member declares for itself.

The profile tells all failure detectors how long the member may be silent. If the two ends of a link tolerate outages
of different lengths, the longer one applies.
"""

from enum import StrEnum
from math import inf


class Network(StrEnum):
    """The kind of link that a member has. Records carry the name, and an unknown name counts as `LAN`."""

    LAN = "lan"
    WAN = "wan"
    METERED = "metered"


DEAD_AFTER_S = {Network.LAN: 0.0, Network.WAN: 15.0, Network.METERED: 120.0}
"""For each profile, the longest outage that is not a death. With 0, only `Config.silence_s` applies."""

DEAD_AFTER_MIN_S, DEAD_AFTER_MAX_S = 2.0, 24 * 3600.0
"""The range of `Config.dead_after_s`. The failure detector itself needs nearly the minimum."""

METERED_REDIAL_S, REJECTED_REDIAL_S = 30.0, 300.0
"""The pause between dials on a metered path that has been down for long, and on one whose handshakes fail."""

HUB_REDIAL_S = 30.0
"""The longest interval between the dials to a hub by a site that reaches none, in every profile."""
HUB_PAUSE_S = (26.0, 28.0)
"""The range of the pause between a site's dials to a hub after a long outage.

It leaves the rest of `HUB_REDIAL_S` for connecting. A shorter pause would cost more traffic.
"""

UNANSWERED_HANDSHAKE_S = 1800.0
"""The longest interval between handshakes at a hub's address while knocks there get no answer."""

LEAF_PING_S = {Network.LAN: 10.0, Network.WAN: 25.0, Network.METERED: 50.0}
"""The interval between pings on an idle leaf link. Some mobile networks drop a NAT mapping after a minute."""
LEAF_SILENT_PINGS = 3
"""How many ping intervals (`LEAF_PING_S`) a leaf link may be silent before either end closes it."""
LEAF_CONNECT_S = {Network.LAN: 3.0, Network.WAN: 5.0, Network.METERED: 10.0}
"""How long a leaf waits for a TCP connection before it tries the next address."""

SLACK_MAX_S = 5.0
PING_S, PING_MAX_S = 1.0, 30.0
"""The range of the interval between pings to a neighbor. Within it, four pings fit into a tolerated outage."""


def ping_interval_s(dead_after_s: float, silence_s: int = 0) -> float:
    """Return the interval between signs of life on a link whose more tolerant end allows an outage of `dead_after_s`.

    `silence_s` is the shortest silence timeout of the sender's ephemeral keys. Unless it is 0, at least three
    intervals fit into it.
    """
    return max(PING_S, min(dead_after_s // 4, silence_s // 3 if silence_s else inf, PING_MAX_S))


def redial_pause_s(silent_s: float, tolerated_s: float, *, is_rejected: bool) -> float:
    """Return the pause between dials on a metered path to a member that has been silent for this long.

    There is none at the beginning of a tolerated outage, because most are short, nor at its end, to be back in time.
    `is_rejected` is whether the last dial has paid for a handshake.
    """
    urgent_s, left_s = DEAD_AFTER_S[Network.METERED], tolerated_s - silent_s
    if left_s >= 0 and min(silent_s, left_s) <= urgent_s:
        return 0.0
    if not is_rejected:
        return METERED_REDIAL_S
    return min(max(silent_s, METERED_REDIAL_S), REJECTED_REDIAL_S, left_s - urgent_s if left_s > 0 else inf)


def longest_redial_s(dead_after_s: float) -> float:
    """Return how long a site that tolerates an outage of `dead_after_s` may take to link to a hub that has returned.

    A quarter is added to `HUB_REDIAL_S` for the handshake.
    """
    return 1.25 * HUB_REDIAL_S + slack_s(dead_after_s)


def slack_s(dead_after_s: float) -> float:
    """Return how late a sign of life may be on a slow link. After an outage, it is also the time to reconnect."""
    return min(dead_after_s / 4, SLACK_MAX_S)
