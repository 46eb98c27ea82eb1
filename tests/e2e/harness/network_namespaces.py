"""Simulates separate hosts with bridged network namespaces, each with an address, routes and a firewall.

This requires root, `ip` and `nft`. Without them the tests are skipped, except in CI, where they fail.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import pytest

NUMBERS = count(1)


class Host:
    """A network namespace with one interface, `eth0`."""

    def __init__(self, name: str, address: str) -> None:
        self.name, self.address = name, address
        self._ports = count()

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a process in this namespace, for example for `Daemon.start`."""
        return ("ip", "netns", "exec", self.name)

    def run(self, command: str) -> None:
        subprocess.run([*self.prefix, "sh", "-ec", command], check=True)

    def add_bridge(self) -> None:
        self.run("ip link add br0 type bridge && ip link set br0 up")

    def attach(self, host: Host) -> None:
        """Connect `host` to this namespace's bridge."""
        at = next(self._ports)
        # A high interface index lets tests add interfaces that are listed before this one.
        self.run(f"ip link add port{at} index {90 + at} type veth peer name eth0 index 9 netns {host.name}")
        self.run(f"ip link set port{at} master br0 up")
        host.run(f"ip address add {host.address}/24 dev eth0 && ip link set eth0 up")

    def reject_inbound(self) -> None:
        """Make the host's firewall reject inbound TCP connections. Outbound connections still work."""
        chain = "add table inet test; add chain inet test in { type filter hook input priority 0; }"
        mine = "add rule inet test in iifname lo accept; add rule inet test in ct state established,related accept"
        self.run(f"nft '{chain}; {mine}; add rule inet test in meta l4proto tcp reject'")

    def reject(self, *others: Host, by: str = "") -> None:
        """Make the host's firewall reject TCP from exactly the hosts in `others`, replacing all earlier rules."""
        rules = "flush ruleset; add table inet test; add chain inet test in { type filter hook input priority 0; }"
        rules += "".join(
            f"; add rule inet test in ip saddr {it.address} meta l4proto tcp reject {by}" for it in others
        )
        self.run(f"nft '{rules}'")


class Namespaces:
    """Creates the namespaces of one test, under names that no other test uses."""

    def __init__(self) -> None:
        self._prefix = f"pn{os.getpid()}-{next(NUMBERS)}"
        self.names: list[str] = []

    def add[HostT: Host](self, host: HostT) -> HostT:
        host.name = f"{self._prefix}-{host.name}"
        subprocess.run(["ip", "netns", "add", host.name], check=True)
        self.names.append(host.name)
        host.run("ip link set lo up")
        return host


@contextmanager
def namespaces() -> Iterator[Namespaces]:
    """Yield a factory for namespaces, and delete them after the block."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft"))):
        assert "CI" not in os.environ, "this needs root, ip (iproute2) and nft (nftables)"
        pytest.skip("needs root, ip and nft")
    spaces = Namespaces()
    try:
        yield spaces
    finally:
        for name in spaces.names:
            subprocess.run(["ip", "netns", "delete", name], check=False)


@contextmanager
def hosts(number: int) -> Iterator[list[Host]]:
    """Yield `number` network namespaces that can reach each other."""
    with namespaces() as spaces:
        lan = spaces.add(Host("lan", ""))
        lan.add_bridge()
        created = [spaces.add(Host(str(it), f"10.77.0.{it}")) for it in range(1, number + 1)]
        for host in created:
            lan.attach(host)
        yield created
