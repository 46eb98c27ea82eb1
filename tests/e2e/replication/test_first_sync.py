"""Requests to a restarted node that has not yet caught up on the writes that it missed."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from peernode import Conflict, NoDaemon, PeernodeError
from peernode.client import Client

from ...waiting import wait_until
from ..harness.clusters import digests, value
from ..harness.daemons import Daemon, Daemons, cut, daemons_in
from ..harness.patched_daemon import patched

NO_CLOCK = patched(
    "import time; time.time_ns = lambda: 30 * 10**9; time.time = lambda: 30.0\n"
    "from peernode.system import clock_sync; clock_sync.is_synchronized = lambda: False"
)
"""Simulates a machine without a clock battery, whose wall clock reads the same at every boot."""


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """Nodes a and b, which can be partitioned."""
    with daemons_in(tmp_path) as made:
        made.start("ab", may_be_cut=True)
        yield made


def launch_and_connect(daemon: Daemon) -> Client:
    """Launch the daemon and connect as soon as its socket exists, as a waiting application would."""

    def connected() -> Client | None:
        with suppress(NoDaemon):
            return daemon.connect()
        return None

    daemon.launch(listen=daemon.address)
    return wait_until(connected)


def fill(node: Client) -> None:
    """Write enough keys that a sync takes several chunks."""
    node.put_many((f"other/{number}", "v" * 100) for number in range(10_000))


def retry_unavailable(operation: Callable[[], object]) -> object:
    """Retry while the node is `unavailable`: on a busy machine, its first sync can outlast a request."""
    while True:
        try:
            return operation()
        except PeernodeError as error:
            if error.code != "unavailable":
                raise


@contextmanager
def start_partitioned(a: Daemon, b: Daemon) -> Iterator[Client]:
    """Start b partitioned from a, and yield b's client. On exit, heal and wait for convergence."""
    cut(a, b)
    cut(b, a)
    with b.start(listen=b.address).connect() as node, a.connect() as other:
        yield node
        cut(a)
        cut(b)
        wait_until(lambda: len(digests([node, other])) == 1 and node.sync_status()["in_sync"])


def test_restarted_node_increments_from_current_value(daemons: Daemons) -> None:
    """A restarted node increments from the cluster's current value, not from its own stale one."""
    a, b = daemons.all
    b.kill()
    with a.connect() as node:
        fill(node)
        node.put("stock", "100")
        node.incr("stock")
        with launch_and_connect(b) as restarted:
            assert retry_unavailable(lambda: restarted.incr("stock")) == 102
        wait_until(lambda: value(node, "stock") == b"102")


def test_restarted_node_rejects_second_fww_write(daemons: Daemons) -> None:
    """A restarted node catches up before a first-write-wins put, instead of accepting a losing write."""
    a, b = daemons.all
    with a.connect() as node:
        node.create_keyspace("names", "fww")
        b.kill()
        fill(node)
        node.put("ada", "first", keyspace="names")
    with launch_and_connect(b) as restarted, pytest.raises(Conflict, match="the first write wins"):
        retry_unavailable(lambda: restarted.put("ada", "second", keyspace="names"))


def test_increment_does_not_undo_unseen_write(daemons: Daemons) -> None:
    """An increment on a partitioned node is added to a value set elsewhere, and keeps the key's TTL."""
    a, b = daemons.all
    b.kill()
    with a.connect() as node:
        node.put("stock", "100")
        assert (node.incr("stock"), node.incr("limit", 50), node.touch("limit", 600)) == (101, 50, True)
        with start_partitioned(a, b) as restarted:
            assert (restarted.incr("stock"), restarted.incr("limit")) == (1, 1)
        limit = node.get("limit")
        assert (value(node, "stock"), limit.value) == (b"102", b"51")
        assert limit.expires_in_ms is not None
        assert limit.modified_ms > node.status()["run"]


def test_machine_without_clock_never_reuses_a_run_id(daemons: Daemons, tmp_path: Path) -> None:
    """After a data directory rollback, the lost run's ephemeral keys stay hidden and its increments count."""
    a, b = daemons.all
    b.kill()
    shutil.copytree(b.directory, tmp_path / "copy", ignore=shutil.ignore_patterns("sock"))
    with a.connect() as node:
        with b.start(listen=b.address, prefix=NO_CLOCK).connect() as lost_run:
            daemons.await_links()
            lost_run.incr("visits", 5)
            lost_run.put("backend/b", "gone", while_alive=True, acks=1)
        b.kill()
        shutil.rmtree(b.directory)
        (tmp_path / "copy").rename(b.directory)
        b.launch(listen=b.address, prefix=NO_CLOCK)
        wait_until(lambda: a.state_of("b") == "alive")
        with b.await_ready().connect() as restarted:
            assert retry_unavailable(lambda: restarted.incr("visits")) == 6
            assert (restarted.get("backend/b"), node.get("backend/b")) == (None, None)
        wait_until(lambda: value(node, "visits") == b"6")
