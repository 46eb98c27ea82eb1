"""Builds a small internet in network namespaces: public hubs, and sites behind masquerading routers.

Every site uses the network 192.168.1.0/24, and its first machine is 192.168.1.10. No namespace has a route to the
machine that runs the tests. The hubs' gateway drops packets for private addresses silently, as a provider does.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from peernode.client import Client

from ...waiting import wait_until
from .daemons import Daemon, Daemons, daemons_in
from .network_namespaces import Host, Namespaces, namespaces

PUBLIC, PRIVATE, PORT = "198.51.100", "192.168.1", 7755
GATEWAY = f"{PUBLIC}.254"
TCP_PROXY = Path(__file__).with_name("tcp_proxy.py")
ROUTER_RULES = """
    add table ip router
    add chain ip router out { type nat hook postrouting priority 100; }
    add rule ip router out oifname eth0 masquerade
    add chain ip router through { type filter hook forward priority 0; policy drop; }
    add rule ip router through ct state established,related accept
    add rule ip router through iifname != eth0 ct state new accept
    add chain ip router in { type filter hook input priority 0; }
    add rule ip router in iifname eth0 drop
"""


class Router(Host):
    """A home router. It drops all packets that belong to no mapping, and creates mappings only for a SYN."""

    def reconnect(self, address: str | None = None) -> None:
        """Drop all mappings, which the kernel does when the public address is removed, and take `address`."""
        self.address = address or self.address
        self.run(f"ip address flush dev eth0 && ip address add {self.address}/24 dev eth0")

    def forward_port(self) -> None:
        """Forward the peer port to the site's first machine."""
        self.run(
            "nft 'add chain ip router to { type nat hook prerouting priority -100; }; "
            f"add rule ip router to iifname eth0 tcp dport {PORT} dnat to {PRIVATE}.10; "
            "add rule ip router through ct status dnat accept'"
        )


class Internet:
    """The machines and daemons of one cluster. A daemon's name says where it runs.

    `hub` and `hub2` are public. `a` is the first machine of the site `a`, and `a2` is the second.
    """

    def __init__(self, spaces: Namespaces, daemons: Daemons) -> None:
        self.daemons, self.home, self._spaces = daemons, daemons.home, spaces
        self.nodes: dict[str, Daemon] = {}
        self.hosts: dict[str, Host] = {}
        self.routers: dict[str, Router] = {}
        self._commands: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {}
        self._seed = f"{PUBLIC}.1:{PORT}"
        self._private_seeds: dict[str, str] = {}
        self.cleanup = ExitStack()
        self._backbone = spaces.add(Host("backbone", GATEWAY))
        self._backbone.add_bridge()
        self._backbone.run(f"sysctl -qw net.ipv4.ip_forward=0 && ip address add {GATEWAY}/24 dev br0")
        self._secret = str(self.home / "cluster.secret")
        self.command("secret", "create", self._secret, "--new-key", str(self.home / "cluster.key"))

    def __getitem__(self, name: str) -> Daemon:
        return self.nodes[name]

    def spawn(self, name: str, *options: str, prefix: tuple[str, ...] = ()) -> None:
        """Start a daemon on a new machine. The first one founds the cluster, unless `options` has `--expect`."""
        if name not in self.hosts:
            self.hosts[name] = self.add_hub(name) if name.startswith("hub") else self.add_site_machine(name)
        if self.nodes or "--expect" in options:
            options += ("--seed", self._private_seeds.get(name, self._seed))
        else:
            options += ("--expect", "1")
        self.nodes[name] = self.daemons(name)
        self._commands[name] = (
            ("--secret-file", self._secret, "--tag", f"site={name}", *options),
            (*self.hosts[name].prefix, *prefix),
        )
        self.respawn(name)

    def spawn_forwarded(self, name: str, *options: str) -> None:
        """Found the cluster on a site's first machine, as a hub behind a forwarded port.

        The router has no hairpin, so the site's second machine has the hub's private address as its seed.
        """
        self.hosts[name] = self.add_site_machine(name)
        self.routers[name].forward_port()
        self._seed = f"{self.routers[name].address}:{PORT}"
        self._private_seeds[f"{name}2"] = f"{PRIVATE}.10:{PORT}"
        self.spawn(name, "--advertise", self._seed, *options)

    def spawn_proxied(self, name: str, *options: str) -> None:
        """Start a hub that accepts its connections through a TCP proxy on its machine, like a rootless container."""
        hub = self.hosts[name] = self.add_hub(name)
        behind = f"127.0.0.1:{PORT + 1}"
        command = [*hub.prefix, sys.executable, "-P", str(TCP_PROXY), f"{hub.address}:{PORT}", behind]
        proxy = self.cleanup.enter_context(subprocess.Popen(command))
        self.cleanup.callback(proxy.kill)
        self.spawn(name, "--listen", behind, "--advertise", f"{hub.address}:{PORT}", *options)

    def respawn(self, name: str) -> None:
        """Start a stopped daemon again, as before."""
        options, prefix = self._commands[name]
        self[name].launch(*options, listen=None, prefix=prefix)

    def start(self, *names: str) -> Internet:
        """Start daemons without further options, and wait for the whole cluster."""
        for name in names:
            self.spawn(name)
        self.await_alive()
        return self

    def await_alive(self) -> None:
        """Wait until every daemon regards every other as alive, from a link or a relay."""
        for node in self.nodes.values():
            node.await_ready()
        for name in self.nodes:
            self.await_states(name, dict.fromkeys(self.nodes, "alive"))

    def await_states(self, observer: str, expected: dict[str, str]) -> None:
        with self[observer].connect() as client:
            try:
                wait_until(lambda: expected.items() <= known_states(client).items())
            except AssertionError as failure:
                seen = [(it["name"], it["state"], it["why"]) for it in client.members()]
                failure.add_note(f"expected {expected}, but {observer} has {seen}")
                raise

    def relay(self, observer: str, name: str) -> str:
        """Return the member through which one node reaches another."""
        with self[observer].connect() as client:
            return next(it["why"] for it in client.members() if it["name"] == name).removeprefix("via ")

    def deaths(self) -> list[str]:
        """Return the log lines in which any daemon has declared a member dead."""
        logs = ((name, node.log.read_text().splitlines()) for name, node in self.nodes.items())
        return [f"{name}: {line}" for name, lines in logs for line in lines if "member.dead" in line]

    def command(self, *arguments: str) -> str:
        """Run a `peernode` command that must succeed, and return its output."""
        done = self.daemons.command(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @contextmanager
    def background(
        self, name: str, *arguments: str, stdout: int | None = None
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run a `peernode` command for a node during the block."""
        socket = self[name].directory / "sock"
        command = [sys.executable, "-P", "-m", "peernode", "--socket", socket, *arguments]
        with subprocess.Popen(command, stdout=stdout) as process:
            try:
                yield process
            finally:
                process.kill()

    def add_hub(self, name: str) -> Host:
        hub = self._spaces.add(Host(name, f"{PUBLIC}.{name.removeprefix('hub') or 1}"))
        self._backbone.attach(hub)
        hub.run(f"ip route add default via {GATEWAY}")
        return hub

    def add_site_machine(self, name: str) -> Host:
        site, number = (name[:-1], 11) if name.endswith("2") else (name, 10)
        if site not in self.routers:
            router = Router(f"{site}-router", f"{PUBLIC}.{100 + len(self.routers)}")
            self.routers[site] = self._spaces.add(router)
            self._backbone.attach(router)
            router.add_bridge()
            router.run(
                f"ip address add {PRIVATE}.1/24 dev br0 && nft '{ROUTER_RULES}' && "
                "sysctl -qw net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_loose=0"
            )
        machine = self._spaces.add(Host(name, f"{PRIVATE}.{number}"))
        self.routers[site].attach(machine)
        machine.run(f"ip route add default via {PRIVATE}.1")
        return machine


def known_states(client: Client) -> dict[str, str]:
    """Return the states of the members, except of those that the node knows only from their records."""
    return {it["name"]: it["state"] for it in client.members() if it["why"] != "announced"}


@contextmanager
def internet_in(home: Path) -> Iterator[Internet]:
    """Yield an internet without machines. Its daemons and namespaces are removed after the block."""
    with ExitStack() as stack:
        internet = Internet(stack.enter_context(namespaces()), stack.enter_context(daemons_in(home)))
        with internet.cleanup:
            yield internet
