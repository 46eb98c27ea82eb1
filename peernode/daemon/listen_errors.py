"""Explains why a port could not be opened. The peer port and all client ports share these messages."""

import errno
import socket

from ..net.address import join_address
from ..net.listen_addresses import ABSENT_ADDRESS_ERRNOS
from .fatal_errors import StartError

PRIVILEGED_PORTS = range(1, 1024)
PORT_MAX = 65535


def listen_error(error: OSError, option: str, host: str, port: int, likely_occupant: str) -> StartError:
    """Return the error for the address of `option`, with a remedy for its cause.

    The exit code is always 1, so that a service manager tries again: at boot, a name or an address may come later.
    """
    if isinstance(error, socket.gaierror):
        hint = f"check the name {host} and the name server, or give an IP address: {option} ADDRESS:{port}"
    elif error.errno in ABSENT_ADDRESS_ERRNOS:
        hint = (
            "this machine does not have that address; start the daemon once its network interface is up, "
            f"or choose one that `ip address` shows: {option} HOST:{port}"
        )
    elif error.errno == errno.EADDRINUSE:
        free = join_address(host, port + 1 if port < PORT_MAX else port - 1)
        hint = (
            f"another program uses that port, perhaps {likely_occupant}; choose a free port: {option} {free}"
        )
    elif error.errno == errno.EACCES and port in PRIVILEGED_PORTS:
        hint = (
            "a port below 1024 needs the capability CAP_NET_BIND_SERVICE; grant it, or choose a higher port"
        )
    elif error.errno == errno.EINVAL and host.startswith("fe80:"):
        hint = f"a link-local address needs its interface: {option} '[{host}%eth0]:{port}'"
    else:
        hint = ""
    return StartError(f"{option}: cannot listen on {join_address(host, port)}: {error.strerror}", hint)
