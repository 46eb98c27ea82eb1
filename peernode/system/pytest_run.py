"""Tells which processes belong to a run of pytest with peernode's plugin, and where that run keeps its nodes.

An environment variable cannot tell that, because tests replace the environment. Instead, the run marks itself with a
value of RLIMIT_LOCKS. Linux has not enforced that limit since version 2.4.25, but passes it on to all descendants,
and shows it in /proc. The value holds pytest's process id, and a descriptor by which pytest keeps its home open.
It does not fit into a 32-bit kernel, where no process counts as marked.
"""

import os
import resource
import sys
from contextlib import suppress
from pathlib import Path

RLIMIT_LOCKS = 10
FIELD_SIZE = 1 << 24
"""The range of each of the mark's three fields: `TAG`, the process id and the descriptor."""
TAG = int.from_bytes(b"pn")


def mark(home: Path) -> None:
    """Make this process, and all that it starts, a run whose nodes are in the directory `home`.

    The mark is never removed, because threads and exit handlers of the tests outlive pytest's session.
    """
    if sys.platform == "linux":
        value = (TAG * FIELD_SIZE + os.getpid()) * FIELD_SIZE + os.open(home, os.O_RDONLY)
        resource.setrlimit(RLIMIT_LOCKS, (value, resource.getrlimit(RLIMIT_LOCKS)[1]))


def is_active() -> bool:
    """Return whether this process belongs to a run."""
    return sys.platform == "linux" and _mark() // FIELD_SIZE**2 == TAG


def home() -> Path:
    """Return the home directory of the active run. Once that has ended, the path cannot be read or created."""
    pid, descriptor = divmod(_mark() % FIELD_SIZE**2, FIELD_SIZE)
    link = Path(f"/proc/{pid}/fd/{descriptor}")
    with suppress(OSError):
        return link.readlink()
    return link


def has_process(pid: int) -> bool:
    """Return whether a process belongs to the active run."""
    with suppress(OSError):
        return str(_mark()) in Path(f"/proc/{pid}/limits").read_text().split()
    return False


def add_cluster(cluster_id: str) -> None:
    """Record that the active run, if any, has started a node of this cluster."""
    if is_active():
        with suppress(OSError):  # the run has ended
            _cluster_file(cluster_id).touch()


def has_cluster(cluster_id: str) -> bool:
    """Return whether the active run has started a node of this cluster."""
    return os.path.lexists(_cluster_file(cluster_id))


def _cluster_file(cluster_id: str) -> Path:
    return home() / f".cluster-{cluster_id}"


def _mark() -> int:
    return resource.getrlimit(RLIMIT_LOCKS)[0]
