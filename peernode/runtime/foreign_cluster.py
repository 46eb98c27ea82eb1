"""Detects that another cluster expects one of its members at this node's address.

A cluster's first node is started without a seed. If it loses its data directory, it therefore creates a second
cluster. Its former peers keep dialing it, and abort each TLS handshake when they see the new certificate.

These peers never authenticate, so anyone who can reach the port can imitate them. The evidence therefore expires
quickly, is logged rarely, and changes nothing but what the node reports.
"""

import ssl
from collections import deque
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from peernode.protocol.errors import CloseReason, ProtocolViolation

from ..limits import FOREIGN_DIAL_GAP_S, FOREIGN_DIALS_MIN, FOREIGN_DIALS_WINDOW_S, FOREIGN_LOG_INTERVAL_S
from ..log import Log
from ..net.listener import PEER_GONE_ERRORS

REJOIN_REMEDY = (
    "to rejoin, run `peernode invite` on a member of that cluster, and `peernode join --ticket TICKET` here; "
    "if this node has keys or other members by now, save the keys with `peernode backup`, "
    "and start it with the ticket and an empty data directory; "
    "if the clusters are meant to be separate, give this node another port"
)
SAME_SECRET_REMEDY = (
    "check --seed, and that all nodes have a copy of the same secret file: "
    "each run of `peernode secret create --new-key` defines another cluster"
)


class HandshakeAborted(ProtocolViolation):
    """A peer that speaks this protocol ended the TLS handshake after this node had sent its certificate.

    `is_explicit` means that it reported an unknown certificate authority. Otherwise it has only disconnected, as a
    member of this cluster also does after a timeout.
    """

    def __init__(self, *, is_explicit: bool) -> None:
        super().__init__(CloseReason.WRONG_CLUSTER, "the peer aborted the TLS handshake")
        self.is_explicit = is_explicit


def as_aborted_handshake(cause: BaseException | None) -> HandshakeAborted | None:
    """Classify the error of an incoming TLS handshake. Return None if it does not suggest another cluster."""
    if isinstance(cause, PEER_GONE_ERRORS):
        return HandshakeAborted(is_explicit=False)
    if isinstance(cause, ssl.SSLError) and cause.reason == "TLSV1_ALERT_UNKNOWN_CA":
        return HandshakeAborted(is_explicit=True)
    return None


class ForeignDial(NamedTuple):
    at_s: float
    host: str
    is_explicit: bool


class ForeignDials:
    """The most recent incoming connections that appear to come from another cluster.

    `is_alone` returns whether this node is the only member of its cluster. `has_secret` means that it was started
    with a cluster secret, which rules out a ticket as the remedy.
    """

    def __init__(
        self, log: Log, now_s: Callable[[], float], is_alone: Callable[[], bool], *, has_secret: bool = False
    ) -> None:
        self._log = log
        self._now_s = now_s
        self.is_alone = is_alone
        self._dials: deque[ForeignDial] = deque(maxlen=FOREIGN_DIALS_MIN)
        self._logged_s = -inf
        self.remedy = SAME_SECRET_REMEDY if has_secret else REJOIN_REMEDY
        self._cause = (
            "the nodes may have different secrets"
            if has_secret
            else "this node may have lost its data directory and created a second cluster"
        )

    def record(self, host: str, *, is_explicit: bool) -> None:
        """Count an aborted handshake, and log a warning if such handshakes keep arriving."""
        dial = ForeignDial(self._now_s(), host, is_explicit)
        if not self._counts(dial) or (self._dials and dial.at_s < self._dials[-1].at_s + FOREIGN_DIAL_GAP_S):
            return
        self._dials.append(dial)
        if dial.at_s >= self._logged_s + FOREIGN_LOG_INTERVAL_S and (why := self.describe()):
            self._logged_s = dial.at_s
            self._log.warning("cluster.foreign", why=why, hint=self.remedy)

    def describe(self) -> str:
        """Return what has happened if another cluster is still dialing this node, or else an empty string."""
        if sum(map(self._counts, self._dials)) < FOREIGN_DIALS_MIN:
            return ""
        hosts = ", ".join(sorted({dial.host for dial in self._dials}))
        return (
            f"another cluster keeps connecting from {hosts}, and expects one of its members at this address: "
            f"{self._cause}"
        )

    def _counts(self, dial: ForeignDial) -> bool:
        return self._now_s() < dial.at_s + FOREIGN_DIALS_WINDOW_S and (dial.is_explicit or self.is_alone())
