"""Reads how much memory the machine has, how much this process may use, and how much it uses.

See cgroups(7), and `mountinfo` and `statm` in proc(5).
"""

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PROCESS = Path("/proc/self")
LIMIT_FILES = {"cgroup": ("memory.limit_in_bytes",), "cgroup2": ("memory.max", "memory.high")}
"""The files that limit a cgroup's memory, by the type of the file system: version 1 or 2."""
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
LARGE_BLOCK_BYTES = 128 << 10
"""The initial value of both thresholds in glibc."""


def machine_bytes(meminfo: Path = Path("/proc/meminfo")) -> int:
    """Return the memory of the machine. In an LXC container, only `meminfo` shows the container's share."""
    if total_kb := re.search(r"(?m)^MemTotal: +([1-9]\d*) kB", _read(meminfo)):
        return int(total_kb[1]) * 1024
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def resident_bytes() -> int | None:
    """Return the resident memory of this process, or None on a system without /proc."""
    fields = _read(PROCESS / "statm").split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE") if fields else None


def release_large_blocks_when_freed() -> None:
    """Make the allocator return each large block to the system as soon as it is freed.

    glibc otherwise raises its thresholds with each such block, and then keeps about 10 MiB of free memory after a
    burst of large requests. Setting a threshold, even to its default, turns that off: see mallopt(3).
    """
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "mallopt"):
        libc.mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, LARGE_BLOCK_BYTES)


def release_free_memory() -> None:
    """Return freed memory to the system. glibc keeps what lies below a block in use: see malloc_trim(3)."""
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


def cgroup_limit_bytes(process: Path = PROCESS) -> int | None:
    """Return the lowest memory limit of a process's cgroup and its visible ancestors, or None if there is none."""
    texts = (_read(file).strip() for file in _limit_files(process))
    return min((int(text) for text in texts if text.isdecimal()), default=None)


def _limit_files(process: Path) -> Iterator[Path]:
    cgroups = {}
    for _, controllers, path in re.findall(r"(?m)^(\d+):([^:]*):(.*)$", _read(process / "cgroup")):
        if not controllers or "memory" in controllers.split(","):
            cgroups["cgroup" if controllers else "cgroup2"] = Path(path)
    mounts = re.findall(r"(?m)^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) ", _read(process / "mountinfo"))
    for root, mount_point, kind in mounts:
        # A container often mounts only its own part of the hierarchy. In a namespace, a path may lead out of it.
        cgroup = cgroups.get(kind)
        if cgroup and cgroup.is_relative_to(_unescape(root)) and ".." not in cgroup.parts:
            below = cgroup.relative_to(_unescape(root))
            for directory in (below, *below.parents):
                yield from (Path(_unescape(mount_point), directory, name) for name in LIMIT_FILES[kind])


def _unescape(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), path)


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:  # another system, or a hierarchy without the memory controller
        return ""
