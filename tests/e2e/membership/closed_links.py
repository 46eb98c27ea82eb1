"""Finds out why a link was closed."""

from pathlib import Path

from peernode.protocol.errors import CloseReason

from ..harness.daemons import Daemon
from ..harness.hostile_peer import HostilePeer


def close_reason(directory: Path, daemon: Daemon) -> tuple[CloseReason, str]:
    """Connect with the identity in `directory`, and return the reason and text of the daemon's CLOSE."""
    with HostilePeer(directory, daemon.address) as member:
        member.handshake()
        close = member.receive_close()
        return CloseReason(close.fault), close.text
