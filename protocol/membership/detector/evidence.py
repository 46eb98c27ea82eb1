"""The data of the failure detector: local suspicions, evidence, and the reports that carry evidence to peers.

A suspicion makes a member suspect on this node only. Only evidence is reported to peers. There are three kinds:

- CLOSED: an address at which this node had reached the member's current run (its current process) refuses
  connections, so the process is gone. A refusal at an address where the member was never reached proves nothing,
  because a NAT, a reassigned address or an unrelated host refuses too. It is enough that the port was open while
  the member was linked, since a member that is killed just after joining had no time to identify itself there. A
  firewall's ICMP message does not count as a refusal (peernode/net/tcp_info.py), but the TCP resets that some
  firewalls forge look like one.
- UNREACHABLE: there was no sign of life for the silence timeout, and no node with the member's id answers at its
  address.
- STALLED: there was no sign of life for the silence timeout, but the member's machine is up: it accepts
  connections, or its kernel acknowledges data. A paused process, a blocked process and a full accept queue all look
  like this. It does not count as a failure, and the member is probed again.

TCP acknowledgments (`TcpAckState`) take precedence over a dial that did not connect. They are queried only for
silent links and may be unavailable. They stop counting when the link is closed after `silent_link_close_s`, because
a proxy also acknowledges on behalf of a dead process. Only the link of a member behind NAT stays open, if it has no
proxy (`EstablishedLink.may_be_proxied`).

Evidence may count only after a grace period: a refusal right after a link broke must not get a member declared dead
while it is dialing back. Each observer sends its own reports in its signed heartbeats, and quorum.py counts them.
"""

from enum import IntEnum
from math import inf
from typing import Annotated

import msgspec

from ...core.effects import DialOutcome
from ...inputs import DialFailed
from ...wire.fields import Counter, Id32


class Evidence(IntEnum):
    """The kind of failure that an observer has detected.

    Reports carry the number, and unknown numbers are ignored.
    """

    CLOSED = 1
    UNREACHABLE = 2
    STALLED = 3


FAILURE_EVIDENCE = frozenset({Evidence.CLOSED, Evidence.UNREACHABLE})
"""The kinds of evidence that count toward declaring a member dead. Kinds added by later versions do not count."""


class TcpAckState(msgspec.Struct, frozen=True):
    """The TCP acknowledgment state of a link, as reported by the local kernel."""

    since_ack_s: float
    """Seconds since the peer's kernel last acknowledged anything."""
    unacked: int
    """The number of packets and zero-window probes that the peer's kernel has not acknowledged."""

    def is_acknowledging(self, silent_s: float) -> bool:
        """Return whether the peer's kernel still acknowledges data, after `silent_s` without a received byte.

        An old acknowledgment is enough if nothing is outstanding. When the peer's receive window is full, TCP
        probes it less and less often, and not every probe is answered.
        """
        return self.since_ack_s < silent_s / 2 or self.unacked == 0


class HeartbeatReport(msgspec.Struct, frozen=True, array_like=True):
    """An observer's evidence against one member, as sent in a heartbeat.

    `is_dead` is true if the observer has already declared this run of the member dead.
    """

    subject: Id32
    run: Counter
    evidence: Annotated[int, msgspec.Meta(ge=1, le=255)]
    is_dead: bool


class Suspicion(msgspec.Struct, frozen=True):
    """This node's reason to think that a member may have failed.

    `evidence` counts from the time `valid_from_s`. It is None if there is no evidence to report to peers.
    """

    reason: str
    evidence: Evidence | None = None
    valid_from_s: float = inf
    suspect_from_s: float = -inf
    """The earliest time at which this suspicion changes an alive member's state to suspect."""
    is_refused: bool = False
    """Whether a connection to the member's address was refused, which shows that a machine is reachable there."""

    def confirmed_evidence(self, now_s: float) -> Evidence | None:
        """Return the evidence if its grace period has elapsed, otherwise None."""
        return self.evidence if now_s >= self.valid_from_s else None


EVIDENCE_BY_OUTCOME: dict[DialOutcome, tuple[Evidence | None, str]] = {
    DialOutcome.REFUSED: (
        Evidence.UNREACHABLE,
        "{address} refuses connections; the member was never reached there",
    ),
    DialOutcome.UNREACHABLE: (Evidence.UNREACHABLE, "not reached at {address}: {detail}"),
    DialOutcome.UNEXPECTED_PEER: (Evidence.UNREACHABLE, "not reached at {address}: {detail}"),
    DialOutcome.SELF: (Evidence.UNREACHABLE, "{address} is an address of this node"),
    DialOutcome.STALLED: (Evidence.STALLED, "{address}: {detail}"),
    DialOutcome.FAULT: (None, "the connection attempt produced no link at {address}: {detail}"),
    DialOutcome.UNRESOLVED: (None, "{address} was not dialed: {detail}"),
}
"""For each outcome of a failed dial, the evidence against the dialed member and a message template for operators."""

REFUSED_AFTER_CONTACT = (Evidence.CLOSED, "the link closed and {address} refuses connections")
"""The evidence and message template for a refused connection at an address where the member's current process was
reached before.
"""


def classify_dial_failure(failed: DialFailed, *, was_reached: bool) -> tuple[Evidence | None, str]:
    """Return the failure evidence from a failed dial, if any, and a description for operators.

    `was_reached` is whether the member's current process had been reached at the dialed address before.
    """
    is_gone = failed.outcome is DialOutcome.REFUSED and was_reached
    evidence, reason = REFUSED_AFTER_CONTACT if is_gone else EVIDENCE_BY_OUTCOME[failed.outcome]
    return evidence, reason.format(address=failed.address, detail=failed.detail)
