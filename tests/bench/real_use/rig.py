"""The machines of one scenario, their programs, and the meter on the interface of the machine `site`."""

import ctypes
import json
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from shutil import which

from ...e2e.bridges.running import pause_for
from ...e2e.harness.daemons import environment
from ...e2e.harness.nat import Internet, Router

SITES = ("hub", "site", "other")
"""A hub and two metered sites."""
OFFICE = ("hub", "hub2", "hub3", "site")
"""Three `lan` nodes and one metered site."""
PAIR = ("hub", "site")

POOR_LINK = Path(__file__).with_name("poor_link.py")
WAIT_S, POLL_S = 600.0, 0.5
IDLE_WINDOWS = 3
METER_RULES = """
    add table ip bill
    add counter ip bill total
    add counter ip bill merged
    add chain ip bill both
    add rule ip bill both counter name total
    add rule ip bill both meta length > 1500 counter name merged
    add chain ip bill in { type filter hook prerouting priority 0; }
    add rule ip bill in iifname eth0 jump both
    add chain ip bill out { type filter hook postrouting priority 0; }
    add rule ip bill out oifname eth0 jump both
"""

Figures = Iterator[tuple[str, float]]
"""The results of a scenario, each with the name of its case, which is empty if there is only one."""


class Unavailable(Exception):
    """This machine or this checkout cannot run a scenario. The message says why."""


@dataclass(frozen=True)
class Plan:
    """The durations and sizes of a run."""

    settle_s: float = 70.0
    """The pause after the setup. Idle links and bulk connections close after 60 s."""
    window_s: float = 90.0
    """How long the traffic after an event counts, which is also the pause before the next one.

    It holds a whole number of pings, so that the idle traffic of one window can be subtracted from another.
    """
    repeats: int = 3
    """How often a small event is measured."""
    scale: float = 1.0
    """The factor for the sizes of large files, and for the numbers of files and rows."""
    is_link_poor: bool = False
    """Whether each site's link has delay and loss."""


@dataclass(frozen=True)
class Change:
    """An event, and the check that its data has reached every destination."""

    make: Callable[[], object]
    has_arrived: Callable[[], object]


class Rig:
    """Runs programs on the machines of an `Internet`. They end with the scenario's process namespace."""

    def __init__(self, net: Internet, plan: Plan, on_set_up: Callable[[], None]) -> None:
        self.net, self.plan, self.on_set_up = net, plan, on_set_up
        self.cache = net.home.parent / "samples"
        self.cache.mkdir(exist_ok=True)
        self.idle_rates: list[float] = []
        """The bytes a second in each window without events."""
        self.programs: list[subprocess.Popen[bytes]] = []

    def add_machines(self, names: Iterable[str]) -> None:
        """Add hubs, and sites behind NAT. Their kernels build no packets above the MTU, which would hide headers."""
        for name in names:
            add = self.net.add_hub if name.startswith("hub") else self.net.add_site_machine
            self.net.hosts[name] = add(name)
            self.net.hosts[name].run("ip link set eth0 gso_max_segs 1")
            if self.plan.is_link_poor and name in self.net.routers:
                self._worsen_link(self.net.routers[name])
        if "site" in self.net.hosts:
            self.net.hosts["site"].run(f"nft '{METER_RULES}'")

    def start_cluster(self, names: tuple[str, ...]) -> None:
        """Start a daemon on each of these new machines. Those of sites are metered."""
        self.add_machines(names)
        for name in names:
            self.net.spawn(name, *(() if name.startswith("hub") else ("--network", "metered")))
            self.net[name].await_ready()

    def path(self, name: str, file: str) -> Path:
        """Return the path of a file on a machine."""
        directory = self.net.home / "machines" / name
        directory.mkdir(parents=True, exist_ok=True)
        return directory / file

    def start(self, name: str, *command: str | Path) -> subprocess.Popen[bytes]:
        """Start a program that must run until the scenario ends."""
        self.programs.append(self._popen(name, command))
        return self.programs[-1]

    def run(self, name: str, *command: str | Path) -> None:
        """Run a program that must succeed."""
        assert self._popen(name, command).wait(WAIT_S) == 0, f"{command[0]} has failed on {name}"

    def peernode(
        self, name: str, *arguments: str | Path, prefix: tuple[str, ...] = ()
    ) -> subprocess.Popen[bytes]:
        """Start a `peernode` command that must run until the scenario ends."""
        path = self.net[name].directory / "sock"
        return self.start(name, *prefix, sys.executable, "-P", "-m", "peernode", "--socket", path, *arguments)

    def dial(self, name: str, port: int, address: str = "127.0.0.1") -> socket.socket:
        """Connect from a machine to a port, as soon as a program listens there."""

        def open_inside() -> socket.socket:
            with Path("/run/netns", self.net.hosts[name].name).open() as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:
            connection = thread.submit(open_inside).result()
        self.wait(lambda: connection.connect_ex((address, port)) == 0, f"port {port} on {name}")
        return connection

    def scaled(self, size: int) -> int:
        return round(size * self.plan.scale)

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition. This polls rarely, because many scenarios share the machine."""
        until_s = time.monotonic() + WAIT_S
        while not condition():
            self.assert_running()
            assert time.monotonic() < until_s, f"waited {WAIT_S:g} s for {what}"
            pause_for(POLL_S)

    def assert_running(self) -> None:
        """Fail if a program has ended, since its silence would pass for a low cost."""
        for process in (*self.programs, *(node.process for node in self.net.nodes.values())):
            assert process is not None
            assert process.poll() is None, f"{process.args} has ended with {process.returncode}"

    def apply(self, change: Change) -> None:
        change.make()
        self.wait(change.has_arrived, "a change to arrive")

    def measure_idle(self) -> None:
        """End the setup, let its connections close, and measure the traffic without events."""
        self.on_set_up()
        pause_for(self.plan.settle_s)
        self.idle_rates = [self._idle_rate() for _ in range(IDLE_WINDOWS)]

    def cost(self, change: Change) -> float:
        """Return the bytes from a change until a window after its arrival, less the idle traffic of that time.

        The quietest idle window counts, because a rare message in another would make the change look cheaper.
        """
        before, began_s = self._traffic(), time.monotonic()
        self.apply(change)
        pause_for(self.plan.window_s)
        cost = self._traffic() - before - min(self.idle_rates) * (time.monotonic() - began_s)
        assert cost > 0, "no idle window was free of other traffic"
        return cost

    def _idle_rate(self) -> float:
        before, began_s = self._traffic(), time.monotonic()
        pause_for(self.plan.window_s)
        return (self._traffic() - before) / (time.monotonic() - began_s)

    def _worsen_link(self, router: Router) -> None:
        """Put a program that delays and loses frames between a router's bridge and its port for the site."""
        router.run(
            "ip link set port0 nomaster arp off && ip link add line type veth peer name bridged && "
            "ip link set line arp off up && ip link set bridged master br0 up"
        )
        self.programs.append(
            subprocess.Popen([*router.prefix, sys.executable, "-P", POOR_LINK, "port0", "line"])
        )

    def _traffic(self) -> int:
        """Return the IP bytes that the site has sent and received."""
        self.assert_running()
        listing = subprocess.check_output([*self.net.hosts["site"].prefix, "nft", "-j", "list", "counters"])
        counters = [entry["counter"] for entry in json.loads(listing)["nftables"] if "counter" in entry]
        totals = {counter["name"]: counter["bytes"] for counter in counters}
        assert not totals["merged"], "the kernel has merged packets, so the meter has missed their headers"
        return totals["total"]

    def _popen(self, name: str, command: tuple[str | Path, ...]) -> subprocess.Popen[bytes]:
        with (self.net.home / f"{name}-programs.log").open("a") as log:
            return subprocess.Popen(
                [*self.net.hosts[name].prefix, *command],
                env={**environment(self.net.home), "HOME": str(self.path(name, ""))},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )


def require(*programs: str) -> None:
    for program in programs:
        if which(program) is None:
            raise Unavailable(f"{program} is not installed")
