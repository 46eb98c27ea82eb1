"""Shares a daemon's socket with a Unix group: its location, its permissions, and the checks that clients make.

Like daemon_registry.py, this module uses only the standard library. method_table.py defines which methods the group
may call.
"""

import grp
import os
import socket
import stat
from contextlib import suppress
from pathlib import Path

from .accounts import owner_name
from .daemon_registry import NAME, Registration

DIRECTORY = Path("/run/peernode")
"""The directory in which clients look for sockets that other users have shared."""
PROCESSES = Path("/proc")
LISTENING = "0A"
"""The state code of a listening socket in /proc/net/tcp."""
ACCESS_HINT = (
    "to use that daemon, ask {owner} to start it with --socket-group GROUP, and to add you to that group"
)


def group_id(group: str) -> int:
    """Return the gid for a group name or number. Raises `ValueError` if the socket cannot be shared with it."""
    try:
        gid = int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
    except KeyError:
        raise ValueError(f"there is no group {group!r}") from None
    if os.getuid() != 0 and gid not in (os.getegid(), *os.getgroups()):
        raise ValueError(
            f"this user is not in the group {group!r}; only root can share the socket with a group that "
            "it is not in"
        )
    if not hasattr(socket, "SO_PEERCRED"):
        raise ValueError(
            "this operating system cannot identify the user of a socket connection (no SO_PEERCRED)"
        )
    return gid


def shared_path(cluster: str, name: str) -> Path:
    return DIRECTORY / f"{cluster}.{name}.sock"


def make_directory(directory: Path) -> None:
    """Create the directory of a shared socket if it is missing, readable by all and writable only by this user."""
    if not directory.exists():
        directory.mkdir(parents=True)
        directory.chmod(0o755)


def share(path: Path, group: int) -> Path | None:
    """Give a group access to a socket file. Return the first parent directory that it cannot enter, or None."""
    os.chown(path, -1, group)
    path.chmod(0o660)
    return next((directory for directory in reversed(path.parents) if not may_enter(directory, group)), None)


def may_enter(directory: Path, group: int) -> bool:
    status = directory.stat()
    return bool(status.st_mode & (stat.S_IXGRP if status.st_gid == group else stat.S_IXOTH))


def shared_daemons() -> list[Registration]:
    """Return the shared daemons whose sockets this user may open, with names taken from the socket files."""
    daemons = []
    for path in sorted(DIRECTORY.glob("*.sock")):
        cluster, _, name = path.stem.partition(".")
        if NAME.fullmatch(cluster) and NAME.fullmatch(name) and os.access(path, os.W_OK):
            daemons.append(
                Registration(
                    pid=0,
                    started="",
                    name=name,
                    cluster=cluster,
                    cluster_id="",
                    socket=str(path),
                    address="",
                    data_dir="",
                )
            )
    return daemons


def is_trusted(path: Path, owner: int) -> bool:
    """Return whether `owner` shared this socket with one of our groups, where no other user could replace it."""
    try:
        file, directory = path.stat(), path.parent.stat()
    except OSError:
        return False
    is_for_us = file.st_gid in (os.getegid(), *os.getgroups()) and file.st_mode & stat.S_IWGRP
    is_safe = directory.st_uid in (0, owner) and not directory.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return bool(file.st_uid == owner and is_for_us and is_safe)


def foreign_owner() -> str | None:
    """Return the name of another user who runs a daemon on this machine, or None if /proc shows none."""
    for process in PROCESSES.glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            if (user := process.stat().st_uid) != os.getuid() and is_daemon(
                (process / "cmdline").read_bytes()
            ):
                return user_name(user)
    return None


def is_daemon(command: bytes) -> bool:
    """Return whether a command line is Python running `peernode run`, and not a wrapper such as sudo."""
    first, *words = [word.rpartition(b"/")[2] for word in command.split(b"\0")]
    arguments = words[words.index(b"peernode") + 1 :] if b"peernode" in words else []
    return (
        first.startswith(b"python")
        and next((argument for argument in arguments if argument[:1] != b"-"), b"") == b"run"
    )


def user_at_port(port: int) -> str | None:
    """Return the name of another user who listens on a TCP port, or None.

    This works even if other users' processes are hidden.
    """
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            for _, local, _, state, _, _, _, user, *_ in map(
                str.split, (PROCESSES / "net" / table).read_text().splitlines()[1:]
            ):
                if state == LISTENING and local.endswith(f":{port:04X}") and int(user) != os.getuid():
                    return user_name(int(user))
    return None


def user_name(user: int) -> str:
    return owner_name(user, is_user=True)
