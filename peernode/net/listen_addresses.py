"""Listens on the addresses of a host name, for the ports of Redis, HTTP and DNS clients.

A name such as `localhost` can have several addresses, and many clients try only one of them. A port is therefore
opened on each address of the name that this machine has.
"""

import errno
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from ipaddress import ip_address

from ..limits import ADDRESSES_OF_NAME_MAX
from ..system.self_closing import SelfClosing
from .address import scoped_host

ABSENT_ADDRESS_ERRNOS = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The errors that mean that this machine does not have an address, or has IPv6 switched off."""
CLIENT_BACKLOG = 1024
"""The connections that a client port queues before the daemon accepts them."""


@dataclass(frozen=True, slots=True)
class Listener(SelfClosing):
    """The listening TCP sockets of one port. Leaving a `with` block closes them."""

    sockets: Sequence[socket.socket]

    @property
    def address(self) -> tuple[str, int]:
        """The host and port to tell others. The host is an IPv4 address, if there is one."""
        host, port = self.sockets[0].getsockname()[:2]
        return host, port

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()


def listen_hosts(name: str) -> list[str]:
    """Return the IP addresses of a name or address, IPv4 first. Raises `socket.gaierror`."""
    found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    hosts = sorted(dict.fromkeys(scoped_host(address) for *_, address in found), key=lambda host: ":" in host)
    if name == "localhost":  # it needs no password, so a wrong hosts file must not open it to other machines
        hosts = [host for host in hosts if ip_address(host).is_loopback] or ["127.0.0.1"]
    return hosts[:ADDRESSES_OF_NAME_MAX]


def open_client_listener(name: str, port: int, on_absent: Callable[[str], None]) -> Listener:
    """Listen on each address of `name` that this machine has, and pass the others to `on_absent`.

    Raises `OSError` if it has none of them, or if one cannot be used for another reason.
    """
    sockets: list[socket.socket] = []
    absent: dict[str, OSError] = {}
    with ExitStack() as opened:
        for host in listen_hosts(name):
            try:
                sockets.append(opened.enter_context(_listen_on(host, port)))
            except OSError as error:
                if error.errno not in ABSENT_ADDRESS_ERRNOS:
                    raise
                absent[host] = error
            else:
                port = sockets[0].getsockname()[1]  # port 0 must become the same port on all addresses
        if not sockets:
            raise next(iter(absent.values()))
        opened.pop_all()
    for host in absent:
        on_absent(host)
    return Listener(sockets)


def _listen_on(host: str, port: int) -> socket.socket:
    (family, kind, protocol, _, address), *_ = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(address)
        listener.listen(CLIENT_BACKLOG)
    except OSError:
        listener.close()
        raise
    listener.setblocking(False)
    return listener
