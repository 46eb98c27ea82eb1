"""The configuration of the DNS frontend. This module imports no DNS library."""

from __future__ import annotations

import socket
from dataclasses import dataclass

DEFAULT_PORT = 8600
DEFAULT_DOMAIN = "peernode.internal"


@dataclass(frozen=True, slots=True)
class DnsConfig:
    """The TCP and the UDP socket of the DNS frontend, which have the same address, and the name of its zone."""

    listener: socket.socket
    datagrams: socket.socket
    domain: str

    def close(self) -> None:
        self.listener.close()
        self.datagrams.close()
