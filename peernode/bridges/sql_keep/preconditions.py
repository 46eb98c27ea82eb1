"""The checks that `sql keep` runs on its database file in every role. They need no permission to write the file."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from ...client import PeernodeError
from ...limits import KEPT_FILE_BYTES_MAX
from ..main_loop import invalid_error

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
