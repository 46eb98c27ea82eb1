"""Chooses the address that this node advertises to other members, unless the operator has set one.

The best address is the one from which this machine reaches the other members: the default route may lead elsewhere,
and the first network interface may be a container bridge. The choice is repeated while the daemon runs, because the
network may come up late and DHCP may assign a new address. A good address is kept for as long as the machine has
it, even if routes change: a VPN takes over the default route, but the other members may not reach its address.
"""

import socket
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import IntEnum
from ipaddress import ip_address, ip_interface
from itertools import islice
from typing import NamedTuple

import trio

from peernode.protocol.core.effects import MemberChanged
from peernode.protocol.inputs import AddressChanged

from ..limits import OWN_ADDRESS_S, ROUTE_LOOKUPS_MAX
from ..net.address import join_address, split_address
from ..net.local_addresses import InterfaceAddress, own_addresses
from ..runtime.runtime import Runtime
from ..runtime.time_and_random import next_multiple_s

LOOPBACK = "127.0.0.1"
ROUTE_PROBE_ADDRESSES = ("192.0.2.1:9", "[2001:db8::1]:9")
"""Addresses reserved for documentation, used to look up the default routes. No packet is sent to them."""


class AddressRank(IntEnum):
    """How suitable a local IP address is for advertising to other members, from worst to best.

    IPv6 ranks below IPv4: it often comes up first, and is replaced once IPv4 is available.
    """

    NONE = 0
    LOCAL_ONLY = 1  # the address of a container bridge, or a link-local address
    INTERFACE_V6 = 2
    INTERFACE = 3  # any interface: a LAN without a router has no default route
    ROUTE_V6 = 4
    ROUTE = 5  # the source address of the default route
    MEMBERS = 6  # the source address of the routes to other members


class AddressChoice(NamedTuple):
    """An IP address of this machine, and how suitable it is for advertising."""

    host: str
    rank: AddressRank = AddressRank.NONE


def own_host(members: Iterable[str]) -> str:
    """Return the IP address to advertise, given the addresses of the known `members`."""
    return _detect(AddressChoice(LOOPBACK), members).host


async def follow_own_address(
    runtime: Runtime, address: str, seeds: tuple[str, ...], moved: Callable[[str], None]
) -> None:
    """Watch for changes of this machine's address. Announce each new address to the cluster, and call `moved`."""
    host, port = split_address(address)
    advertised = AddressChoice(host)
    members_changed = trio.Event()
    runtime.subscribe(MemberChanged, lambda _: members_changed.set())
    while True:
        members_changed = trio.Event()
        found = _detect(advertised, runtime.node.known_peers or seeds)
        if found.host != advertised.host:
            address = join_address(found.host, port)
            runtime.dispatch(AddressChanged(address))
            moved(address)
        advertised = found
        with trio.move_on_at(next_multiple_s(OWN_ADDRESS_S)):
            await members_changed.wait()


def choose(
    advertised: AddressChoice, addresses: Sequence[InterfaceAddress], routes: Iterable[AddressChoice]
) -> AddressChoice:
    """Choose the address to advertise. The current one stays unless it is gone or another one ranks higher."""
    interfaces = (AddressChoice(own.host, AddressRank.INTERFACE) for own in addresses if not own.is_secondary)
    found = [_rank(candidate, addresses, advertised.host) for candidate in (*routes, *interfaces)]
    best = max(found, key=lambda choice: choice.rank, default=advertised)
    if not any(own.host == advertised.host for own in addresses):
        return best if best.rank > AddressRank.LOCAL_ONLY else AddressChoice(advertised.host)
    advertised = max(
        [advertised, *(choice for choice in found if choice.host == advertised.host)],
        key=lambda choice: choice.rank,
    )
    return best if best.rank > advertised.rank else advertised


def _rank(candidate: AddressChoice, addresses: Sequence[InterfaceAddress], advertised: str) -> AddressChoice:
    """Rank a candidate address for advertising.

    A secondary address is replaced by the primary address of its network, because it may move to another machine or
    be removed.
    """
    host, rank = candidate
    own = next((own for own in addresses if own.host == host), None)
    if own is None or own.cidr.ip.is_loopback or (own.cidr.version == 6 and own.cidr.is_link_local):
        return AddressChoice(host)
    if own.is_secondary or own.cidr.network.num_addresses == 1:
        same = (
            address
            for address in addresses
            if address.interface_index == own.interface_index
            and not address.is_secondary
            and own.cidr.ip in address.cidr.network
        )
        own = max(
            same,
            key=lambda address: (address.host == advertised, address.cidr.network.num_addresses),
            default=own,
        )
    if not own.is_external or own.cidr.is_link_local:
        rank = AddressRank.LOCAL_ONLY
    elif own.cidr.version == 6 and rank in (AddressRank.INTERFACE, AddressRank.ROUTE):
        rank = AddressRank(rank - 1)
    return AddressChoice(own.host, rank)


def _detect(advertised: AddressChoice, members: Iterable[str]) -> AddressChoice:
    routes = _routes(members)
    try:
        addresses = own_addresses()
    except OSError:  # not Linux, or a sandboxed service that may not list interfaces
        hosts = dict.fromkeys((advertised.host, *(choice.host for choice in routes)))
        addresses = [InterfaceAddress(ip_interface(host)) for host in hosts if _can_bind(host)]
    return choose(advertised, addresses, routes)


def _routes(members: Iterable[str]) -> list[AddressChoice]:
    """Return the source addresses of the routes to other members, most used first, and of the default routes."""
    starts = Counter(_source_address(member) for member in islice(members, ROUTE_LOOKUPS_MAX))
    candidates = [(host, AddressRank.MEMBERS) for host, _ in starts.most_common()]
    candidates += [(_source_address(address), AddressRank.ROUTE) for address in ROUTE_PROBE_ADDRESSES]
    return [AddressChoice(host, rank) for host, rank in candidates if host is not None]


def _source_address(address: str) -> str | None:
    """Return the local IP address from which this machine would connect to `address`.

    Returns None if there is no route, or if `address` is a host name or belongs to this machine.
    """
    with suppress(OSError, ValueError):
        host, port = split_address(address)
        family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))
            start = str(probe.getsockname()[0])
            return start if start != host else None
    return None


def _can_bind(host: str) -> bool:
    """Return whether `host` is an address of this machine. Used when the interfaces cannot be listed."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True
