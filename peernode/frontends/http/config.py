"""The configuration and the Host check of the HTTP frontend. This module imports no HTTP library."""

from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_address

from ...net.address import join_address
from ...net.listen_addresses import Listener
from ...net.server_certificate import ServerCertificate

ADDRESS_CHARS_MAX = 255
DEFAULT_PORT = 7750
TAG = "http"
"""The member tag that advertises a node's HTTP address: `HOST:PORT`, or `:PORT` for the host of its peer address."""
SCHEME_TAG = "http_scheme"
"""The member tag that is `https` on a node with TLS. It is separate because `TAG` holds only an address."""


@dataclass(frozen=True, slots=True)
class HttpConfig:
    """The listening sockets and access rules of the HTTP frontend.

    `token` is that of --http-token-file, if any. `hosts` has the accepted Host header names, in lower case.
    """

    listener: Listener
    token: bytes | None
    hosts: frozenset[str]
    certificate: ServerCertificate | None = None
    socket_group: str | None = None
    """The Unix group whose members are admitted like the daemon's own user."""
    activity: str = ""
    """What the node does while it answers only the probes, such as "is stopping"."""

    @property
    def tags(self) -> dict[str, str]:
        """The member tags that advertise this port."""
        host, port = self.listener.address
        address = f":{port}" if ip_address(host).is_unspecified else join_address(host, port)
        return {TAG: address} if self.certificate is None else {TAG: address, SCHEME_TAG: "https"}

    def is_allowed_host(self, host: str) -> bool:
        """Return whether a Host header is an IP address, a configured name or a name in the certificate.

        This prevents DNS rebinding, in which a malicious page points its own name at this address to read the
        responses. An IP address cannot be rebound.
        """
        name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
        if len(name) <= ADDRESS_CHARS_MAX and is_ip_address(name):
            return True
        name = name.lower().removesuffix(".")
        return name in self.hosts or (self.certificate is not None and name in self.certificate.current.names)


@lru_cache(maxsize=16)
def is_ip_address(name: str) -> bool:
    with suppress(ValueError):
        return ip_address(name) is not None
    return False
