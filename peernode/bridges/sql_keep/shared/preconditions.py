"""The checks that `sql keep` runs on its database file before it takes a role."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ....child_command import check_command
from ....client import PeernodeError
from ....limits import KEPT_FILE_BYTES_MAX
from ...database_lock import locked_for_writing
from ...main_loop import invalid_error
from .page_patch import incoming_path

NETWORK_FILE_SYSTEMS = ("nfs", "nfs4", "cifs", "smb3", "fuse.sshfs")


def check_size(path: Path) -> None:
    """Raise PeernodeError if the file exists, and is too large to be replicated for the first time."""
    if path.exists() and (size := path.stat().st_size) > KEPT_FILE_BYTES_MAX:
        text = f"{path} is too large ({size >> 20} MiB); the limit is {KEPT_FILE_BYTES_MAX >> 20} MiB"
        raise PeernodeError(
            text, code="too_large", hint="shrink or split the database; every member has to store a full copy"
        )


def check_file_system(path: Path) -> None:
    """Raise PeernodeError if the absolute `path` is on a network file system."""
    with suppress(OSError):  # /proc/mounts exists only on Linux
        mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text(errors="replace").splitlines()]
        enclosing = [(mount_point, kind) for mount_point, kind in mounts if path.is_relative_to(mount_point)]
        _, kind = max(reversed(enclosing), key=lambda mount: len(mount[0]), default=("", ""))
        if kind in NETWORK_FILE_SYSTEMS:
            raise invalid_error(
                f"{path} is on a network file system ({kind}), where SQLite's WAL does not work",
                "move the file to a local disk",
            )


def sidecar_path(path: Path) -> Path:
    return Path(f"{path}-peernode")


@contextmanager
def exclusive_use(path: Path, command: list[str]) -> Iterator[None]:
    """Check that the file can be replicated, and lock out other `sql keep` and `sql sync` commands in the block."""
    check_preconditions(path, command)
    with locked_for_writing(path):
        incoming_path(path).unlink(missing_ok=True)
        yield


def check_preconditions(path: Path, command: list[str]) -> None:
    """Raise PeernodeError at startup for problems that would otherwise appear only during a failover."""
    check_command(command)
    if not os.access(path.parent, os.W_OK) or (path.exists() and not os.access(path, os.R_OK | os.W_OK)):
        raise invalid_error(
            f"cannot write {path}",
            "check that its directory exists, and that this user can write to the directory and the file",
        )
    if not sidecar_path(path).exists():  # a replicated file that has outgrown the limit must still start
        check_size(path)
    check_file_system(path)
