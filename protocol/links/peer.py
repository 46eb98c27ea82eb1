"""Per-link state, and the cheap checks that apply to incoming messages.

The checks cover message rate, protocol version, author and order. None of them verifies a signature.
"""

from math import inf

import msgspec

from ..config import Config
from ..errors import CloseReason, ProtocolViolation
from ..limits import LINK_FRAMES_BURST_MAX, LINK_FRAMES_PER_S_MAX
from ..types import LinkId, NodeId
from ..wire.envelope import UnverifiedEnvelope
from ..wire.hello import EstablishedLink


class TransferClock(msgspec.Struct):
    """Measures the total time during which a link had received only a part of a message.

    No other message could arrive during that time, so timeouts can leave it out.
    """

    total_s: float = 0.0
    partial_at_s: float = inf
    """When the latest bytes arrived, if they left a message incomplete. Otherwise infinity."""

    @property
    def is_running(self) -> bool:
        return self.partial_at_s < inf

    def on_bytes_received(self, now_s: float, *, is_partial: bool) -> None:
        self.total_s += max(0.0, now_s - self.partial_at_s)
        self.partial_at_s = now_s if is_partial else inf


class PeerLink(msgspec.Struct):
    """One authenticated link to a peer. `refilled_s` is when its rate-limit token bucket was last refilled."""

    id: LinkId
    established: EstablishedLink
    refilled_s: float
    credential: tuple[bytes, ...] = ()
    known_run: int = 0
    """The latest run (start) of the peer that was known before the run on this link, or 0 if none was."""
    frames_left: float = LINK_FRAMES_BURST_MAX
    last_seq: dict[bool, int] = {}
    """The highest sequence number received for bulk messages (True) and for others (False).

    They are tracked separately because other messages may overtake bulk ones.
    """
    transfer: TransferClock = msgspec.field(default_factory=TransferClock)
    was_surplus: bool = False
    """Whether either end has closed this link as a duplicate or as unused, and not because of a fault."""

    @property
    def peer(self) -> NodeId:
        return self.established.peer

    def consume_quota(self, frames: int, now_s: float) -> None:
        """Charge `frames` to the link's token bucket. Raises `ProtocolViolation` (QUOTA) if it is exhausted.

        The rate is `LINK_FRAMES_PER_S_MAX`, and the burst size is `LINK_FRAMES_BURST_MAX`.
        """
        refill = (now_s - self.refilled_s) * LINK_FRAMES_PER_S_MAX
        self.frames_left = min(LINK_FRAMES_BURST_MAX, self.frames_left + refill) - frames
        self.refilled_s = now_s
        if self.frames_left < 0:
            raise ProtocolViolation(
                CloseReason.QUOTA, f"the link carried more than {LINK_FRAMES_PER_S_MAX} messages a second"
            )

    def check_version(self, version: int, config: Config) -> None:
        """Raise `ProtocolViolation` (UNSUPPORTED_VERSION) if a message's version exceeds the negotiated one."""
        if version > self.established.version:
            theirs, ours = self.established.protocol, (config.protocol_min, config.protocol_max)
            raise ProtocolViolation(
                CloseReason.UNSUPPORTED_VERSION,
                f"received a message of version {version}: this node speaks protocol versions {ours[0]} "
                f"to {ours[1]}, the peer said it speaks {theirs[0]} to {theirs[1]}",
            )

    def check_order(self, unverified: UnverifiedEnvelope, *, bulk: bool) -> None:
        """Check that the peer itself authored a message and that its sequence number has increased.

        Raises `ProtocolViolation` otherwise.
        """
        header = unverified.header
        if unverified.author != self.peer or header.run != self.established.run:
            raise ProtocolViolation(
                CloseReason.NOT_A_MEMBER, "a link message is signed by a node other than the peer"
            )
        last_seq = self.last_seq.get(bulk, -1)
        if header.seq <= last_seq:
            raise ProtocolViolation(
                CloseReason.REPLAYED,
                f"the peer's messages arrived out of order: message {header.seq} after {last_seq}",
            )
        self.last_seq[bulk] = header.seq
