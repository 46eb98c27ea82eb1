"""A private mount namespace, in which a test can mount directories without affecting the machine."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from .running import ROOT

UNSHARE = ("unshare", "--mount", "--propagation", "private")


@cache
def can_mount() -> bool:
    try:
        return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


class Namespace:
    """A private mount namespace. Prepend `prefix` to a command to run it in the namespace."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.prefix = ("nsenter", f"--target={pid}", "--mount", f"--wd={ROOT}")

    def run(self, *command: object) -> None:
        subprocess.run([*self.prefix, *map(str, command)], check=True)

    def view(self, path: Path) -> Path:
        """Return a path through which this process sees `path` as the namespace does."""
        return Path(f"/proc/{self._pid}/root{path}")


@contextmanager
def mount_namespace() -> Iterator[Namespace]:
    """Create a private mount namespace.

    Its mounts disappear once the block has ended and all processes in the namespace have exited.
    """
    with subprocess.Popen(
        [*UNSHARE, "sh", "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout.readline(), "unshare failed"
        yield Namespace(holder.pid)
