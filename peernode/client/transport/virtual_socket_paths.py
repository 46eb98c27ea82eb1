"""Virtual socket paths, which name in-process tunnels to a remote cluster instead of files."""

from pathlib import Path
from socket import socket
from typing import Protocol


class Tunnel(Protocol):
    """An in-process proxy that forwards local connections to a remote cluster."""

    def connect(self) -> socket:
        """Return a new socket that behaves like a connection to a local daemon."""

    def socket_file(self) -> Path:
        """Return a real socket file through which other processes can use the tunnel."""


TUNNELS: dict[Path, Tunnel] = {}


def socket_file_for(path: Path) -> Path:
    """Return a real socket file for `path`: the tunnel's file if `path` is virtual, else `path` itself."""
    return TUNNELS[path].socket_file() if path in TUNNELS else path
