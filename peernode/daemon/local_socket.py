"""Creates the Unix socket for local clients, also on a full disk.

A socket file cannot be reused, and a new one needs an inode, and on XFS free blocks too. Without those, the daemon
listens at a *spare socket* in memory, where clients look if nothing listens at the usual path.
"""

import os
import socket
from contextlib import suppress
from pathlib import Path

from ..store.schema import NO_SPACE_ERRNOS
from ..system.daemon_registry import find_spare_socket, make_private, spare_socket_path
from ..system.socket_group import make_directory, share
from ..system.unix_listener import open_listener
from .console import print_notice
from .fatal_errors import StartError, caused_by_option


@caused_by_option("socket")
def open_socket_or_spare(path: Path, group: int | None) -> socket.socket:
    """Listen at `path`, or at its spare if the disk is full. Raises `StartError`."""
    try:
        return _open_socket(path, group)
    except OSError as error:
        if error.errno in NO_SPACE_ERRNOS:
            with suppress(OSError):  # the first error has the remedy
                return _open_spare(path)
        raise StartError(f"cannot open the local socket: {error}", "use --socket PATH") from None


def restore_socket(path: Path, group: int | None) -> socket.socket | None:
    """Return a new listener at `path` if its file is gone or the spare is in use. Raises `OSError`."""
    return _open_socket(path, group) if not os.path.lexists(path) or find_spare_socket(path) else None


def remove_socket(path: Path) -> None:
    with suppress(
        OSError
    ):  # a full copy-on-write file system can refuse this; the next start replaces the file
        path.unlink()
    _remove_spare(path)


def _open_socket(path: Path, group: int | None) -> socket.socket:
    if group is not None:
        make_directory(path.parent)
    elif path.parent.name.startswith("peernode"):
        make_private(path.parent)
    listener = open_listener(path)
    if group is not None and (closed := share(path, group)) is not None:
        print_notice(f"hint: the group of {path} cannot enter {closed}; choose another path with --socket")
    _remove_spare(path)
    return listener


def _open_spare(path: Path) -> socket.socket:
    spare = spare_socket_path(path, os.getuid())
    make_private(spare.parent)
    listener = open_listener(spare)
    print_notice(f"the disk has no space for the socket {path}; until it has, this node listens at {spare}")
    return listener


def _remove_spare(path: Path) -> None:
    if (spare := find_spare_socket(path)) is not None:
        with suppress(OSError):
            spare.unlink()
