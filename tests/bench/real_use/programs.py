"""Sets up peernode, NATS, rsync and Syncthing for the same work: carrying a message, or mirroring a directory.

All run in namespaces without a route to the outside. Syncthing has its configuration before its first start, with
discovery, relays, NAT traversal, upgrades and reports turned off.
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from peernode.client import Client

from ...e2e.harness.nat import PUBLIC
from ..large_files.syncthing import write_identity
from .rig import PAIR, SITES, Change, Rig, require
from .samples import has, save

HUB = f"{PUBLIC}.1"
SYNCTHING_CONFIG = Path(__file__).with_name("syncthing.xml").read_text()

Writer = Callable[[bytes], Change]
"""Returns the change that sends a value from the origin to all other machines."""


def peernode_writer(rig: Rig, origin: str) -> Writer:
    rig.start_cluster(SITES)
    clients = {name: rig.net[name].connect() for name in SITES}

    def is_everywhere(value: bytes) -> bool:
        return all(value_of(client, "reading") == value for client in clients.values())

    return lambda value: Change(partial(clients[origin].put, "reading", value), partial(is_everywhere, value))


def value_of(client: Client, key: str) -> bytes | None:
    return item.value if (item := client.get(key)) else None


def nats_writer(rig: Rig, origin: str) -> Writer:
    """Run a NATS server on the hub, and a leaf node on the site that connects to it with TLS."""
    require("nats-server", "openssl")
    rig.add_machines(PAIR)
    key, certificate = rig.path("hub", "key.pem"), rig.path("hub", "cert.pem")
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=hub -addext"
    rig.run(
        "hub", "openssl", *request.split(), f"subjectAltName=IP:{HUB}", "-keyout", key, "-out", certificate
    )
    leaves = {
        "hub": f'listen: "{HUB}:7422", tls {{ cert_file: "{certificate}", key_file: "{key}", timeout: 30 }}',
        "site": f'remotes [{{ url: "tls://{HUB}:7422", tls {{ ca_file: "{certificate}", timeout: 30 }} }}]',
    }
    for name, leaf in leaves.items():
        config = rig.path(name, "nats.conf")
        config.write_text(f'listen: "127.0.0.1:4222"\nping_max: 1000\nleafnodes {{ {leaf} }}\n')
        rig.start(name, "nats-server", "-c", config)
    sender, receiver = (NatsClient(rig, name) for name in sorted(PAIR, key=lambda name: name != origin))
    receiver.send(b"SUB reading 1")
    rig.wait(lambda: sender.publish(b"linked") or receiver.has_received(b"linked"), "the leaf node")
    return lambda value: Change(partial(sender.publish, value), partial(receiver.has_received, value))


class NatsClient:
    """A connection to the NATS server of a machine."""

    def __init__(self, rig: Rig, name: str) -> None:
        self._socket, self._received = rig.dial(name, 4222), b""
        self.send(b'CONNECT {"verbose":false}')

    def send(self, line: bytes) -> None:
        """Send a line. The client answers no pings, which the server's `ping_max` tolerates."""
        self._socket.sendall(b"%b\r\n" % line)

    def publish(self, value: bytes) -> None:
        self.send(b"PUB reading %d\r\n%b" % (len(value), value))

    def has_received(self, value: bytes) -> bool:
        with suppress(BlockingIOError):
            self._received += self._socket.recv(1 << 16, socket.MSG_DONTWAIT)
        return value in self._received


@dataclass(frozen=True)
class Mirror:
    """A directory on several machines. `transfer` is for a program that does not notice changes by itself."""

    source: Path
    directories: list[Path]
    transfer: Callable[[], None] = lambda: None

    def change(self, file: str, data: bytes) -> Change:
        def make() -> None:
            save(self.source / file, data)
            self.transfer()

        return Change(make, lambda: all(has(directory / file, data) for directory in self.directories))


def shared_directories(rig: Rig) -> dict[str, Path]:
    directories = {name: rig.path(name, "shared") for name in rig.net.hosts}
    for directory in directories.values():
        directory.mkdir()
    return directories


def peernode_mirror(rig: Rig, origin: str, members: tuple[str, ...] = SITES) -> Mirror:
    rig.start_cluster(members)
    directories = shared_directories(rig)
    for name, directory in directories.items():
        rig.peernode(name, "files", directory)
    return Mirror(directories[origin], [*directories.values()])


def rsync_mirror(rig: Rig, origin: str) -> Mirror:
    """Run `rsync -az` on the site after each change, against the hub's rsync daemon, without encryption."""
    require("rsync")
    rig.add_machines(PAIR)
    directories, config = shared_directories(rig), rig.path("hub", "rsyncd.conf")
    config.write_text(
        f"address = {HUB}\nreverse lookup = no\nuse chroot = no\nuid = 0\ngid = 0\nlog file = {config}.log\n"
        f"[shared]\npath = {directories['hub']}\nread only = no\n"
    )
    rig.start("hub", "rsync", "--daemon", "--no-detach", f"--config={config}")
    rig.dial("hub", 873, HUB).close()
    ends = [f"rsync://{HUB}/shared/", f"{directories['site']}/"]
    if origin == "site":
        ends.reverse()
    transfer = partial(rig.run, "site", "rsync", "-az", "--modify-window=-1", *ends)
    return Mirror(directories[origin], [*directories.values()], transfer)


def syncthing_mirror(rig: Rig, origin: str) -> Mirror:
    """Run two Syncthing devices that compress all data. Only the site dials."""
    require("syncthing")
    rig.add_machines(PAIR)
    directories, ids = shared_directories(rig), {name: write_identity(rig.path(name, "")) for name in PAIR}
    for name, listen in (("hub", HUB), ("site", "127.0.0.1")):
        (directories[name] / ".stfolder").mkdir()
        config = SYNCTHING_CONFIG.format(**ids, path=directories[name], hub_address=HUB, listen=listen)
        rig.path(name, "config.xml").write_text(config)
        flags = ("--no-browser", "--no-restart", "--no-upgrade", "--no-default-folder")
        rig.start(
            name, "env", "STMONITORED=yes", "syncthing", "serve", f"--home={rig.path(name, '')}", *flags
        )
    return Mirror(directories[origin], [*directories.values()])


WRITERS = {"peernode": peernode_writer, "NATS": nats_writer}
MIRRORS = {"peernode": peernode_mirror, "rsync": rsync_mirror, "Syncthing": syncthing_mirror}
