"""Tests of which address a node advertises to its peers, and of dual-stack listening."""

import socket
from ipaddress import ip_interface

import pytest
import trio

from peernode.daemon import advertise
from peernode.daemon.advertise import LOOPBACK, AddressChoice, AddressRank, choose, own_host
from peernode.net.address import connect, join_address
from peernode.net.listener import open_listener
from peernode.net.local_addresses import InterfaceAddress, own_addresses

LO = InterfaceAddress(ip_interface("127.0.0.1/8"), 1)
LAN = InterfaceAddress(ip_interface("10.0.0.5/24"), 2)
LAN_SECONDARY = InterfaceAddress(ip_interface("10.0.0.6/24"), 2, is_secondary=True)
FLOATING = InterfaceAddress(ip_interface("10.0.0.9/32"), 2)
"""An address that moves between machines (VRRP)."""
SITE = InterfaceAddress(ip_interface("10.8.0.5/24"), 3)
DOCKER = InterfaceAddress(ip_interface("172.17.0.1/16"), 4, is_external=False)
UNPLUGGED = InterfaceAddress(ip_interface("10.9.0.5/24"), 5, is_external=False)
LINK_LOCAL = InterfaceAddress(ip_interface("169.254.7.7/16"), 6)
V6 = InterfaceAddress(ip_interface("2001:db8::5/64"), 2)
V6_TEMPORARY = InterfaceAddress(ip_interface("2001:db8::77aa/64"), 2, is_secondary=True)
V6_LINK = InterfaceAddress(ip_interface("fe80::5/64"), 2)


def via(rank: AddressRank, source: InterfaceAddress) -> AddressChoice:
    return AddressChoice(source.host, rank)


ROUTE, MEMBERS = AddressRank.ROUTE, AddressRank.MEMBERS
FIRST_CHOICES = [
    ([LO], [], LO),
    ([LO, V6_LINK], [], LO),
    ([LO, DOCKER], [], DOCKER),
    ([LO, DOCKER, LAN], [], LAN),
    ([LO, UNPLUGGED, LAN], [via(ROUTE, UNPLUGGED)], LAN),
    ([LO, LINK_LOCAL, LAN], [], LAN),
    ([LO, V6, LAN], [], LAN),
    ([LO, V6, LAN], [via(ROUTE, V6)], V6),
    ([LO, V6, LAN], [via(ROUTE, LAN), via(ROUTE, V6)], LAN),
    ([LO, V6, V6_TEMPORARY], [via(ROUTE, V6_TEMPORARY)], V6),
    ([LO, DOCKER, LAN, SITE], [via(ROUTE, SITE)], SITE),
    ([LO, DOCKER, LAN, SITE], [via(MEMBERS, LAN), via(ROUTE, SITE)], LAN),
    ([LO, DOCKER, LAN], [via(MEMBERS, DOCKER), via(ROUTE, LAN)], LAN),
    ([LO, LAN, FLOATING], [via(MEMBERS, FLOATING)], LAN),
    ([LO, FLOATING], [via(ROUTE, FLOATING)], FLOATING),
]


@pytest.mark.parametrize(("addresses", "routes", "expected"), FIRST_CHOICES)
def test_best_reachable_address_is_advertised(
    addresses: list[InterfaceAddress], routes: list[AddressChoice], expected: InterfaceAddress
) -> None:
    """The address that routes to members is preferred, then that of the default route, then any other."""
    assert choose(AddressChoice(LOOPBACK), addresses, routes).host == expected.host


LATER_CHOICES = [
    (via(ROUTE, LAN), [LAN, SITE], [via(ROUTE, SITE)], LAN),  # a VPN has taken over the default route
    (via(MEMBERS, LAN), [LAN, SITE], [via(MEMBERS, SITE)], LAN),
    (via(MEMBERS, LAN_SECONDARY), [LAN, LAN_SECONDARY], [via(MEMBERS, LAN)], LAN_SECONDARY),
    (via(ROUTE, LAN), [LAN, SITE], [via(MEMBERS, SITE)], SITE),  # the first peer has joined
    (via(MEMBERS, LAN), [SITE], [via(ROUTE, SITE)], SITE),  # the machine's address has changed
    (via(MEMBERS, LAN), [LO, DOCKER], [], LAN),  # the network is temporarily down
    (via(AddressRank.LOCAL_ONLY, DOCKER), [DOCKER, LAN], [], LAN),  # the network came up after the daemon
    (via(AddressRank.ROUTE_V6, V6), [V6, LAN], [via(ROUTE, LAN)], LAN),  # DHCP was slower than IPv6
]


@pytest.mark.parametrize(("told", "addresses", "routes", "expected"), LATER_CHOICES)
def test_an_address_is_kept_while_the_machine_has_it(
    told: AddressChoice,
    addresses: list[InterfaceAddress],
    routes: list[AddressChoice],
    expected: InterfaceAddress,
) -> None:
    """An advertised address that is still assigned changes only if another one has a better rank."""
    assert choose(told, addresses, routes).host == expected.host


def test_own_addresses_are_bindable() -> None:
    """`own_addresses` includes loopback, and the addresses that it returns can be bound."""
    hosts = [own.host for own in own_addresses()]
    assert LOOPBACK in hosts
    for host in hosts:
        if not host.startswith("fe80"):
            socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()


def test_address_is_found_if_interfaces_cannot_be_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same address is chosen if listing interfaces fails, as under systemd's RestrictAddressFamilies."""
    expected = own_host(())

    def refused() -> list[InterfaceAddress]:
        raise OSError

    monkeypatch.setattr(advertise, "own_addresses", refused)
    assert own_host(()) == expected


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_one_port_serves_both_families() -> None:
    """Without `--listen` a node can be dialled over IPv4 and IPv6."""

    async def dial_both() -> list[str]:
        listener = await open_listener("::", 0)
        port, seen = listener.getsockname()[1], []
        for host in ("127.0.0.1", "::1"):
            with await connect(join_address(host, port)):
                accepted, address = await listener.accept()
                accepted.close()
                seen.append(join_address(*address[:2]).rpartition(":")[0])
        listener.close()
        return seen

    assert trio.run(dial_both) == ["127.0.0.1", "[::1]"]
