"""The configuration of the DNS frontend. This module imports no DNS library."""

import socket
from collections.abc import Sequence

import msgspec

from ...net.listen_addresses import Listener

DEFAULT_PORT = 8600
DEFAULT_DOMAIN = "peernode.internal"
RECEIVE_DESTINATION = {
    socket.AF_INET: (socket.IPPROTO_IP, socket.IP_PKTINFO),
    socket.AF_INET6: (socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO),
}
"""The socket option that reports a datagram's destination. It acts on arrival, so set it before `bind`."""


class DnsConfig(msgspec.Struct, frozen=True):
    """The TCP and the UDP sockets of the DNS frontend, which have the same addresses, and the name of its zone."""

    listener: Listener
    datagrams: Sequence[socket.socket]
    domain: str

    def close(self) -> None:
        self.listener.close()
        for sock in self.datagrams:
            sock.close()
