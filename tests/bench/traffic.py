"""Counts the IP bytes of idle clusters with nftables, in network namespaces of their own. This needs root."""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from threading import Event

from ..e2e.harness.nat import internet_in
from .results import Table

CLONE_NEWNET = 0x40000000
SETTLE_S = 15.0
"""How long a cluster is left alone before it counts as idle."""


def enter_private_network() -> bool:
    """Move this thread and its future children to a new network namespace. Return False if that is impossible."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft"))):
        return False
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        return False
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    return True


class ByteCounter:
    """Counts the IPv4 bytes that match any of `conditions` at a hook, in the namespace that `prefix` enters."""

    def __init__(self, name: str, hook: str, conditions: Iterable[str], prefix: Sequence[str] = ()) -> None:
        self._nft, self._name = [*prefix, "nft"], name
        rules = "".join(f"add rule ip {name} seen {it} counter accept; " for it in conditions)
        chain = f"add table ip {name}; add chain ip {name} seen {{ type filter hook {hook} priority -10; }}; "
        subprocess.run([*self._nft, chain + rules], check=True)

    def read(self) -> int:
        listed = json.loads(subprocess.check_output([*self._nft, "-j", "list", "table", "ip", self._name]))
        parts = (part for it in listed["nftables"] for part in it.get("rule", {}).get("expr", ()))
        return sum(it["counter"]["bytes"] for it in parts if "counter" in it)


def port_counter(name: str, ports: Iterable[int]) -> ByteCounter:
    """Count all that is sent from or to `ports`, over TCP and UDP."""
    listed = ", ".join(map(str, ports))
    return ByteCounter(name, "output", [f"th {it} {{ {listed} }}" for it in ("sport", "dport")])


def mb_per_day(counters: Sequence[ByteCounter], seconds: float) -> list[float]:
    """Wait for `seconds`, and return the rate of each counter."""
    before = [it.read() for it in counters]
    Event().wait(seconds)
    return [(it.read() - was) / seconds * 86_400 / 1e6 for it, was in zip(counters, before, strict=True)]


def measure_wan(home: Path, idle_s: float, table: Table, size: int = 10) -> None:
    """Measure what each member sends in a cluster of `wan` members that lose 2 % of the packets to them."""
    with internet_in(home) as net:
        for name in hub_names(size):
            net.spawn(name, "--network", "wan")
        net.await_alive()
        for host in net.hosts.values():
            host.run(
                "nft 'add table ip loss; add chain ip loss in { type filter hook input priority 0; }; "
                "add rule ip loss in numgen random mod 100 < 2 drop'"
            )
        counters = [ByteCounter("sent", "output", [""], it.prefix) for it in net.hosts.values()]
        Event().wait(SETTLE_S)
        for rate in mb_per_day(counters, idle_s):
            table.row("`wan` with 2 % loss: sent by each member", "below serf").add("", "peernode", rate)
        assert not net.deaths(), net.deaths()


def measure_metered(home: Path, idle_s: float, table: Table, size: int = 10) -> None:
    """Measure both directions of one `metered` member behind NAT, in a cluster of `lan` members."""
    with internet_in(home) as net:
        net.start(*hub_names(size - 1)).spawn("a", "--network", "metered")
        net.await_alive()
        counters = [ByteCounter(f"at_{it}", it, [""], net.hosts["a"].prefix) for it in ("input", "output")]
        Event().wait(SETTLE_S)
        rate = sum(mb_per_day(counters, idle_s))
        table.row("`metered` behind NAT: sent and received", "5").add("", "peernode", rate)
        assert not net.deaths(), net.deaths()


def hub_names(count: int) -> list[str]:
    return ["hub", *(f"hub{it}" for it in range(2, count + 1))]


PROFILES = {"wan": measure_wan, "metered": measure_metered}
