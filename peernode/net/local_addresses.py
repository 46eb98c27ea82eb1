"""Lists the IP addresses of this machine through Linux's rtnetlink(7).

Binding a socket is not a reliable test of whether an address is local. With the sysctl `ip_nonlocal_bind`, which is
common with floating IPs, binding succeeds for any address.
"""

import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from .address import is_loopback, split_address

WILDCARD_HOSTS = ("0.0.0.0", "::")
"""The wildcard hosts. A socket bound to one is reachable at all addresses of its machine."""

REQUEST, DUMP = 0x1, 0x300
GET_LINK, GET_ADDRESS = 18, 22
ERROR, DONE = 2, 3
HEADER = struct.Struct("=IHHII")
LINK = struct.Struct("=BxHiII")
ADDRESS = struct.Struct("=BBBBI")
ATTRIBUTE = struct.Struct("=HH")
DUMP_BYTES_MAX = 1 << 16
"""The receive buffer size, which exceeds any single datagram of a netlink response."""

IFF_UP, IFF_LOWER_UP = 0x1, 0x10000
IFLA_MASTER = 10
IFLA_LINKINFO = 18
IFLA_INFO_KIND = 1
IFA_ADDRESS, IFA_LOCAL = 1, 2
SECONDARY, NOT_IN_USE = 0x01, 0x08 | 0x20 | 0x40
"""Address flags. `SECONDARY` is IFA_F_SECONDARY (IFA_F_TEMPORARY in IPv6).

`NOT_IN_USE` matches a duplicate, deprecated or tentative address.
"""

GUEST_LINK_KINDS = (b"veth", b"tun")
"""The kinds of network interface that lead to a local container or virtual machine."""

Attributes = dict[int, bytes]


@dataclass(frozen=True, slots=True)
class InterfaceAddress:
    """An IP address of this machine, with its network prefix and the index of its interface."""

    cidr: IPv4Interface | IPv6Interface
    interface_index: int = 0
    is_secondary: bool = False
    """Whether the address was added after another in the same subnet, or is a temporary IPv6 address."""
    is_external: bool = True
    """False if the interface has no carrier, or is a bridge that connects only local containers."""

    @property
    def host(self) -> str:
        return str(self.cidr.ip)


def own_addresses() -> list[InterfaceAddress]:
    """Return the IP addresses in use on this machine. Raises `OSError` if the system cannot list them."""
    interfaces = _interfaces()
    addresses = []
    for (family, prefix_length, flags, _, index), attributes in _dump(GET_ADDRESS, ADDRESS):
        packed = attributes.get(IFA_LOCAL) or attributes.get(IFA_ADDRESS)
        if (
            packed
            and family in (socket.AF_INET, socket.AF_INET6)
            and index in interfaces
            and not flags & NOT_IN_USE
        ):
            cidr = ip_interface(f"{socket.inet_ntop(family, packed)}/{prefix_length}")
            addresses.append(InterfaceAddress(cidr, index, bool(flags & SECONDARY), interfaces[index]))
    return addresses


def reaches_listener(address: str, listen_address: str) -> bool:
    """Return whether dialling `address` from this machine reaches a socket bound to `listen_address`."""
    try:
        host, port = split_address(address)
    except ValueError:  # a peer may advertise any text
        return False
    listen_host, listen_port = split_address(listen_address)
    if port != listen_port or listen_host not in WILDCARD_HOSTS:
        return ("127.0.0.1" if host == "localhost" else host, port) == (listen_host, listen_port)
    return is_loopback(address, port) or any(local.host == host for local in _own_addresses_or_empty())


def external_hosts(version: int = 4) -> list[str]:
    """Return the addresses of one version of IP at which other machines may be able to reach this one."""
    return [
        own.host
        for own in _own_addresses_or_empty()
        if own.cidr.version == version and own.is_external and not own.is_secondary
        if not (own.cidr.is_loopback or (version == 6 and own.cidr.is_link_local))
    ]


def _own_addresses_or_empty() -> list[InterfaceAddress]:
    try:
        return own_addresses()
    except OSError:
        return []


def _interfaces() -> dict[int, bool]:
    """Map the index of each network interface that is up to whether it leads to other machines."""
    interfaces = {}
    bridges = set()
    uplinked = set()
    for (_, _, index, flags, _), attributes in _dump(GET_LINK, LINK):
        kind = dict(_attributes(attributes.get(IFLA_LINKINFO, b""))).get(IFLA_INFO_KIND, b"").rstrip(b"\0")
        if flags & IFF_UP:
            interfaces[index] = bool(flags & IFF_LOWER_UP)
        if kind == b"bridge":
            bridges.add(index)
        elif IFLA_MASTER in attributes and kind not in GUEST_LINK_KINDS:
            uplinked.add(int.from_bytes(attributes[IFLA_MASTER], sys.byteorder))
    return {
        index: has_carrier and index not in bridges - uplinked for index, has_carrier in interfaces.items()
    }


def _dump(kind: int, body: struct.Struct) -> Iterator[tuple[tuple[int, ...], Attributes]]:
    """Request a netlink dump of all interfaces or addresses, and yield each one's fields and attributes."""
    family = getattr(socket, "AF_NETLINK", None)
    if family is None:
        raise OSError("this system has no netlink interface for listing network addresses")
    with socket.socket(family, socket.SOCK_RAW) as sock:
        size = HEADER.size + body.size
        sock.send(HEADER.pack(size, kind, REQUEST | DUMP, 1, 0) + bytes(body.size))
        while True:
            datagram = sock.recv(DUMP_BYTES_MAX)
            while datagram:
                length, message_type, *_ = HEADER.unpack_from(datagram)
                if message_type == DONE:
                    return
                if message_type == ERROR:
                    raise OSError("the kernel does not list this machine's network addresses")
                yield body.unpack_from(datagram, HEADER.size), dict(_attributes(datagram[size:length]))
                datagram = datagram[_aligned(length) :]


def _attributes(packed: bytes) -> Iterator[tuple[int, bytes]]:
    while packed:
        length, kind = ATTRIBUTE.unpack_from(packed)
        yield kind, packed[ATTRIBUTE.size : length]
        packed = packed[_aligned(length) :]


def _aligned(length: int) -> int:
    return (length + 3) & ~3
