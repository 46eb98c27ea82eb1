"""Adapts the process to its limits on open files and on address space: see getrlimit(2)."""

import ctypes
import resource
import sys

M_ARENA_MAX = -8


def files_max() -> int:
    """Return the number of files that this process may have open."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def raise_file_limit(count: int) -> None:
    """Raise the limit of open files to `count`, or as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(hard, max(soft, count))
    if wanted > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def share_arena_if_limited() -> None:
    """Make all threads allocate from one arena under `ulimit -v` or `LimitAS=`. Call before any thread starts.

    glibc otherwise reserves 64 MiB for each thread, which counts against the limit even if it is never used. Without
    a limit, the reservation costs nothing and avoids lock contention: see M_ARENA_MAX in mallopt(3).
    """
    is_limited = resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY
    if is_limited and sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "mallopt"):
        libc.mallopt(M_ARENA_MAX, 1)
