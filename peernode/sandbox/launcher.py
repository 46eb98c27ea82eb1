"""How a local cluster gets its processes and ports. `peernode cluster` and `peernode.testing` differ in both."""

import socket
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import Protocol

from .errors import ClusterError
from .process import DetachedProcess, spawn

PORTS = range(20_000, 32_768)
"""Candidate ports for frontends.

They are below the ephemeral range (ip_local_port_range in ip(7)), in which any connection could take the port
before the daemon listens on it.
"""
PORTS_TRIED_MAX = 100


class Launcher(Protocol):
    """Starts the daemons of a `LocalCluster`, and chooses their ports."""

    def spawn(self, arguments: list[str], environment: dict[str, str], log: Path) -> DetachedProcess:
        """Start `peernode` with these arguments, and append its output to `log`."""

    def peer_port(self, node: str) -> int:
        """Return the port at which a node listens for its peers, or 0 to let the daemon choose."""

    def frontend_port(self, node: str, frontend: str, taken: Collection[int]) -> int:
        """Return a port for one of a node's frontends. `taken` has the cluster's other ones."""

    def spell(self, cluster: str, command: str) -> str:
        """Return how the user gives a command such as `restart n1`, for the hint of an error."""


class DetachedLauncher:
    """The launcher of `peernode cluster`, whose daemons outlive the command."""

    def spawn(self, arguments: list[str], environment: dict[str, str], log: Path) -> DetachedProcess:
        return spawn([sys.executable, "-P", "-m", "peernode", *arguments], environment, log)

    def peer_port(self, node: str) -> int:
        return 0

    def frontend_port(self, node: str, frontend: str, taken: Collection[int]) -> int:
        return free_port(taken)

    def spell(self, cluster: str, command: str) -> str:
        option = "" if cluster == "dev" else f" --cluster {cluster}"
        return f"peernode cluster {command}{option}"


def free_port(reserved: Collection[int] = ()) -> int:
    """Return an unused local port that is not in `reserved`. Raises ClusterError if none is found."""
    for port in SystemRandom().sample(PORTS, PORTS_TRIED_MAX):
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in reserved:
                return port
    raise ClusterError(f"no free port was found from {PORTS[0]} to {PORTS[-1]} on 127.0.0.1")
