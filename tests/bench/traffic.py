"""Counts the IP bytes of idle clusters with nftables, in network namespaces of their own. This needs root."""

import ctypes
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from threading import Event

from ..e2e.harness.nat import internet_in
from .results import Table

CLONE_NEWNET = 0x40000000
SETTLE_S = 15.0
"""How long a cluster is left alone before it counts as idle."""
POLLER = """
import itertools, time, urllib.request
PERIODS = {"v1/overview": 2, "v1/kv?limit=25": 2, "v1/conflicts": 2, "v1/overview/others": 5,
           "v1/overview/clients": 5, "metrics": 30, "v1/sd/prometheus": 30}
for tick in itertools.count():
    for path in (path for path, period in PERIODS.items() if tick % period == 0):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:7750/{path}").read()
    time.sleep(0.5)
"""
"""A program that makes the requests of an open dashboard and of Prometheus, at their rates."""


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


def measure_watched(home: Path, idle_s: float, table: Table) -> None:
    """Measure what watching adds to two `metered` sites. `a` is only watched, and `b` also watches."""
    rates = []
    for watchers in ((), ("hub", "hub2", "b")):
        (directory := home / f"watched-by-{len(watchers)}").mkdir(parents=True)
        rates.append(site_rates(directory, idle_s, watchers))
    for name, idle in rates[0].items():
        table.row(f"Watching adds to the site `{name}`", "2").add("", "peernode", rates[1][name] - idle)


def site_rates(home: Path, seconds: float, watchers: Sequence[str], sites: str = "ab") -> dict[str, float]:
    """Return the MB a day of each site, while each watcher has a dashboard, `top` and Prometheus open."""
    with internet_in(home) as net, ExitStack() as stack:
        for name in ("hub", "hub2", *sites):
            net.spawn(name, "--http", *(("--network", "metered") if name in sites else ()))
        net.await_alive()
        for name in ("hub", *sites):
            (home / name).mkdir()
            stack.enter_context(net.background(name, "files", str(home / name)))
        hooks = {"input": "iifname eth0", "output": "oifname eth0"}
        counters = [
            ByteCounter(f"at_{hook}", hook, [condition], net.hosts[name].prefix)
            for name in sites
            for hook, condition in hooks.items()
        ]
        Event().wait(SETTLE_S)
        for name in watchers:
            stack.enter_context(net.background(name, "top", "--count", "1000000", stdout=subprocess.DEVNULL))
            poller = subprocess.Popen([*net.hosts[name].prefix, sys.executable, "-c", POLLER])
            stack.callback(stack.enter_context(poller).kill)
        Event().wait(SETTLE_S)
        rates = mb_per_day(counters, seconds)
        return {name: sum(rates[2 * place : 2 * place + 2]) for place, name in enumerate(sites)}


def hub_names(count: int) -> list[str]:
    return ["hub", *(f"hub{it}" for it in range(2, count + 1))]


PROFILES = {"wan": measure_wan, "metered": measure_metered, "watched": measure_watched}
