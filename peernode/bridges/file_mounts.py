"""Finds the processes that have mounted a file without its directory, as `docker run -v FILE:FILE` does.

The source is /proc/PID/mountinfo, which proc(5) describes. Processes of an enclosing or a sibling PID namespace are
not visible.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

STARTING_S = 5.0
"""How long after a process is first seen every search reads its mounts, because a starting container adds some."""
COMPLETE_SEARCH_S = 30.0
"""The interval at which the mount tables of all processes are read, and not only those of new ones."""
ESCAPE = re.compile(r"\\([0-7]{3})")


class FileMount(NamedTuple):
    """A writable mount of a single file. `path` is where the process `pid` sees the file."""

    pid: int
    path: str

    @property
    def view(self) -> Path:
        """The path in /proc to the mounted file, which root and the mounting process's user can open."""
        return Path(f"/proc/{self.pid}/root{self.path}")


class MountFinder:
    """Finds the processes that have bind-mounted `file` writably in another directory. Frequent calls are cheap."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._first_seen_s: dict[int, float] = {}
        self._mounts: list[FileMount] = []
        self._complete_due_s = 0.0

    def find(self) -> list[FileMount]:
        now_s = time.monotonic()
        pids = sorted(int(name) for name in os.listdir("/proc") if name.isdecimal())  # noqa: PTH208
        self._first_seen_s = {pid: self._first_seen_s.get(pid, now_s) for pid in pids}
        if self._mounts or now_s >= self._complete_due_s:
            self._complete_due_s = now_s + COMPLETE_SEARCH_S
        else:
            pids = [pid for pid in pids if now_s < self._first_seen_s[pid] + STARTING_S]
        self._mounts = [
            mount for pid, table in _mount_tables(pids) for mount in _mounts_in(table, pid, self._file)
        ]
        return self._mounts


def _mounts_in(table: str, pid: int, file: Path) -> Iterator[FileMount]:
    for line in table.split("\n"):
        if "\\" in line or file.name in line:
            _, _, device, source, target, options = map(_unescaped, line.split(" ")[:6])
            if options.startswith("rw") and Path(source).name == file.name:
                with suppress(OSError):  # the process has ended, or the file is missing
                    if _is_mount_of(file, mount := FileMount(pid, target), device, source):
                        yield mount


def _mount_tables(pids: list[int]) -> Iterator[tuple[int, str]]:
    """Yield each different table of mounts, with the first process that has it."""
    seen = set()
    for pid in pids:
        namespace = None
        with suppress(OSError):  # it is another user's
            namespace = Path(f"/proc/{pid}/ns/mnt").stat().st_ino
        if namespace is None or namespace not in seen:
            with suppress(OSError):  # the process has ended
                table = os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes())
                if table not in seen:
                    yield pid, table
                seen |= {namespace, table}


def _is_mount_of(file: Path, mount: FileMount, device: str, source: str) -> bool:
    try:
        return mount.view.samefile(file) and not mount.view.parent.samefile(file.parent)
    except PermissionError:  # `source` is relative to the root of its file system
        number = file.stat().st_dev
        return device == f"{os.major(number)}:{os.minor(number)}" and str(file).endswith(source)


def _unescaped(field: str) -> str:
    return ESCAPE.sub(lambda match: chr(int(match[1], 8)), field)
