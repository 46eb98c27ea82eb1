"""Keeps the memory allocator from wasting a limited address space (`ulimit -v`, or systemd's `LimitAS=`)."""

from __future__ import annotations

import ctypes
import resource
import sys

M_ARENA_MAX = -8


def share_arena_if_limited() -> None:
    """Make all threads allocate from one arena if the address space is limited. Call before any thread starts.

    glibc otherwise reserves 64 MiB for each thread, which counts against the limit even if it is never used. Without
    a limit, the reservation costs nothing and avoids lock contention: see M_ARENA_MAX in mallopt(3).
    """
    is_limited = resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY
    if is_limited and sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "mallopt"):
        libc.mallopt(M_ARENA_MAX, 1)
