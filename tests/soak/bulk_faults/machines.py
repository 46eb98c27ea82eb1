"""Three nodes, each with one small file system for its data directory and another for its users' files."""

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

from peernode.client import Client
from peernode.features.blobs.chunk_files import CHUNKS_DIRECTORY
from tests.e2e.bridges.running import NODES, BridgeProcess, Bridges
from tests.e2e.harness.clusters import Cluster, states
from tests.e2e.harness.full_disk import small_disk
from tests.waiting import DEADLINE_S, wait_until

DATA_DISK_MIB, USER_DISK_MIB = 512, 256
SMALL_FILES = 5
"""Files that stay in the shared directory, because `files` pauses if most of a directory vanishes."""


class Machines:
    """The daemons, and one `files` bridge on each. All schedules share them, and so inherit each other's debris."""

    def __init__(self, cluster: Cluster, bridges: Bridges) -> None:
        self.cluster, self.bridges = cluster, bridges
        self.mirrors: dict[str, BridgeProcess] = {}
        self.files: dict[str, bytes] = {}
        """The expected content of each large file in the shared directory."""
        self.damaged: dict[str, set[str]] = {node: set() for node in NODES}
        """The hashes of the chunks that schedules have damaged on each node."""

    def start_mirrors(self) -> None:
        for node in NODES:
            self.shared(node).mkdir()
            self.mirrors[node] = self.bridges.start(node, "files", self.shared(node))
        for number in range(SMALL_FILES):
            (self.shared("n1") / f"{number}.txt").write_text("small")
        wait_until(
            lambda: all(len(list(self.shared(it).glob("*.txt"))) == SMALL_FILES for it in NODES),
            what="the small files",
        )

    def connect(self, node: str) -> Client:
        return self.cluster.connect(node, timeout_s=DEADLINE_S)

    def daemon_pid(self, node: str) -> int:
        return next(it["pid"] for it in self.cluster.nodes() if it["name"] == node)

    def data_dir(self, node: str) -> Path:
        return self.cluster.directory / node

    def user_disk(self, node: str) -> Path:
        return self.bridges.directory / node

    def shared(self, node: str) -> Path:
        return self.user_disk(node) / "shared"

    def chunk_root(self, node: str) -> Path:
        return self.data_dir(node) / CHUNKS_DIRECTORY

    def chunks(self, node: str) -> dict[str, Path]:
        """Return a node's chunk files by their hash, as they are on its disk."""
        walk = os.walk(self.chunk_root(node))
        return {
            it: Path(parent, it) for parent, _, names in walk for it in names if not parent.endswith("/tmp")
        }

    def unnamed_bytes(self, node: str) -> int:
        """Return the size of the unnamed files in which a node's bridge assembles what it receives."""
        total = 0
        for descriptor in Path(f"/proc/{self.mirrors[node].process.pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                if str(descriptor.readlink()).startswith(f"{self.shared(node)}/#"):
                    total += allocated_bytes(descriptor)
        return total

    def wait_until_in_sync(self, *nodes: str) -> None:
        for node in nodes:
            with self.connect(node) as client:
                wait_until(
                    lambda: set(states(client).values()) == {"alive"} and client.sync_status()["in_sync"],
                    what=f"{node} to report that it is in sync",
                )


@contextmanager
def three_machines(home: Path) -> Iterator[Machines]:
    with ExitStack() as stack:
        for node in NODES:
            stack.enter_context(small_disk(home / "dev" / node, DATA_DISK_MIB))
        stack.enter_context(patch.dict(os.environ, PEERNODE_HOME=str(home)))
        cluster = Cluster()
        stack.callback(cluster.down)
        cluster.up(len(NODES))
        machines = Machines(cluster, Bridges(cluster, home / "users"))
        for node in NODES:
            machines.user_disk(node).rmdir()
            stack.enter_context(small_disk(machines.user_disk(node), USER_DISK_MIB))
        stack.enter_context(closing(machines.bridges))
        machines.start_mirrors()
        yield machines


@contextmanager
def filled(disk: Path, free_bytes: int = 0) -> Iterator[None]:
    """Occupy all but `free_bytes` of a file system during the block."""
    ballast = disk / "ballast"
    try:
        with ballast.open("wb") as file:
            while (excess := shutil.disk_usage(disk).free - free_bytes) > 0:
                with suppress(OSError):  # another process has taken some of the space meanwhile
                    os.posix_fallocate(file.fileno(), ballast.stat().st_size, excess)
        yield
    finally:
        ballast.unlink()


def freeze(pid: int) -> None:
    """Stop a process, and wait until none of its threads can change a file any more."""

    def is_stopped(thread: Path) -> bool:
        try:
            return (thread / "stat").read_text().rpartition(") ")[2].startswith("T")
        except FileNotFoundError, ProcessLookupError:  # the thread has ended
            return True

    os.kill(pid, signal.SIGSTOP)
    wait_until(
        lambda: all(map(is_stopped, Path(f"/proc/{pid}/task").iterdir())), what=f"process {pid} to stop"
    )


def allocated_bytes(path: Path) -> int:
    try:
        return path.stat().st_blocks * 512
    except FileNotFoundError:
        return 0
