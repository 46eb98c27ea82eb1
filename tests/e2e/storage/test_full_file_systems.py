"""A node keeps running, starts and serves reads on real file systems that have neither free blocks nor inodes."""

import os
import re
import resource
import shutil
import signal
from collections.abc import Iterator
from contextlib import suppress

import pytest

from peernode import PeernodeError
from peernode.system import daemon_registry

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.file_systems import Ballast, available_types, mounted, run
from ..http.http_client import HttpClient
from ..redis.servers import free_port
from .store_files import flip_bit, try_put


@pytest.fixture(params=available_types())
def ballast(request: pytest.FixtureRequest, daemons: Daemons) -> Iterator[Ballast]:
    """Put the data directories on a small file system. The logs stay outside."""
    with mounted(request.param, daemons.home / "dev"):
        try:
            yield Ballast(daemons.home / "dev")
        finally:
            for daemon in daemons.all:
                daemon.kill()


def fill(ballast: Ballast) -> None:
    ballast.take_blocks()
    ballast.take_inodes()
    ballast.take_blocks()


def write_until_refused(daemon: Daemon) -> list[str]:
    """Write and read new keys until three writes were refused, and return the keys that were stored."""
    stored, refusals = list[str](), 0
    with daemon.connect() as node:
        while refusals < 3:
            key = f"key/{len(stored):04}"
            if try_put(node, key, "v" * 8000):
                stored.append(key)
            else:
                refusals += 1
            assert [it.key.decode() for it in node.scan("key/")] == stored
    return stored


@pytest.mark.long(except_for=["tmpfs"])
def test_running_node(daemons: Daemons, ballast: Ballast) -> None:
    """A node whose disk fills up refuses writes, serves reads, and resumes writes when there is space."""
    web = HttpClient(a := daemons("a")).start()
    fill(ballast)
    write_until_refused(a)
    assert [web.get(it).status for it in ("/readyz", "/readyz?reads", "/readyz?reads&x=1")] == [503, 200, 200]
    ballast.release()
    wait_until(lambda: web.get("/readyz").status == 200)
    with a.connect() as node:
        wait_until(lambda: try_put(node, "after", "v"))


@pytest.mark.long
def test_start(daemons: Daemons, ballast: Ballast) -> None:
    """A killed and a stopped node start on a full disk, and serve reads. With space, they accept writes again."""
    nodes = killed, stopped = daemons("a").start(), daemons("b").start()
    for daemon in nodes:
        with daemon.connect() as node:
            node.put("color", "blue")
    killed.kill()
    stopped.terminate()
    run(
        "cp", "-a", "--reflink=auto", stopped.directory, stopped.directory.with_name("backup")
    )  # shares blocks
    fill(ballast)
    for daemon in nodes:
        start_on_full_disk(daemon, listen=f"127.0.0.1:{free_port()}")  # it cannot store the new port
        assert daemons.command("get", "color", "--node", daemon.name).stdout == "blue"
        with daemon.connect() as node:
            assert node.get("color").value == b"blue"
    ballast.release()
    for daemon in nodes:
        daemon.await_ready()
        wait_until((daemon.directory / "sock").exists)
        with daemon.connect() as node:
            wait_until(lambda: try_put(node, "color", "red"))


def start_on_full_disk(daemon: Daemon, *options: str, listen: str = "127.0.0.1:0") -> None:
    daemon.launch(*options, listen=listen)

    def has_started() -> bool:
        assert daemon.process.poll() is None, daemon.log.read_text()
        return "store.full" in daemon.log.read_text() or bool(daemon.out.read_text())

    wait_until(has_started)


@pytest.mark.parametrize("ballast", ["tmpfs"], indirect=True)
def test_an_old_copy_is_not_ready_on_a_full_disk(daemons: Daemons, ballast: Ballast) -> None:
    """A copy that cannot even record its start knows that it is one, and is not ready for reads."""
    a, b = daemons.start("ab")
    b.terminate()
    a.terminate()
    original = a.directory.rename(a.directory.with_name("original"))
    shutil.copytree(original, a.directory)
    ballast.take_blocks()
    web = HttpClient(a)
    start_on_full_disk(a, *web.options)
    assert "first sync not complete" in web.get("/readyz?reads").json["reasons"][0]


@pytest.mark.parametrize("ballast", ["tmpfs"], indirect=True)
def test_readiness_after_a_start_on_a_full_disk(daemons: Daemons, ballast: Ballast) -> None:
    """A node that starts on a full disk is ready for reads, unless it has shards and no reserve to start with."""
    web = HttpClient(a := daemons("a")).start()
    a.terminate()
    ballast.take_blocks()
    start_on_full_disk(a, *web.options)
    assert [web.get(it).status for it in ("/readyz", "/readyz?reads")] == [503, 200]
    ballast.release()
    a.await_ready()
    assert daemons.command("keyspace", "create", "s", "--shards", "1", "--replicas", "1").returncode == 0
    a.terminate()
    a.log.write_text("")
    (a.directory / "reserve").unlink()
    ballast.take_blocks()
    start_on_full_disk(a, *web.options)
    assert "cannot serve sharded keyspaces" in web.get("/readyz?reads").json["reasons"][0]


@pytest.mark.parametrize("ballast", ["tmpfs"], indirect=True)
def test_registration_without_any_disk(
    daemons: Daemons, ballast: Ballast, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients find a daemon although its home and the temporary directory are on the same full disk."""
    disk, pid = daemons.home / "dev", os.getpid()
    monkeypatch.setenv("PEERNODE_HOME", str(disk))
    monkeypatch.setattr(daemon_registry, "_short_directory", lambda: disk / "tmp")
    fill(ballast)
    started = daemon_registry.process_started(pid)
    registration = daemon_registry.Registration(pid, started, "a", "dev", "", "sock", "", str(disk))
    daemon_registry.register(registration)
    assert daemon_registry.running() == [registration]
    daemon_registry.unregister(registration)
    assert daemon_registry.running() == []


def test_a_damaged_store_is_not_ready_for_reads(daemons: Daemons) -> None:
    """`/readyz?reads` fails while a row is corrupt, and `/readyz` does not."""
    a = daemons("a").start()
    with a.connect() as node:
        node.put("k", "a value to damage")
    a.terminate()
    flip_bit(a.directory / "store.sqlite", b"a value to damage")
    web = HttpClient(a).start()
    assert web.get("/v1/kv/k").status == 500
    assert [web.get(it).status for it in ("/readyz", "/readyz?reads")] == [200, 503]
    with a.connect() as node:
        node.put("k", "v")
    wait_until(lambda: web.get("/readyz?reads").status == 200)


def test_a_fatal_signal_is_logged(daemons: Daemons) -> None:
    """A daemon that the kernel kills with SIGBUS leaves the signal and the stack of the faulting thread in the log.

    The signal comes from a real fault: the store reads its mapped WAL index, of which nothing is left.
    """
    with mounted("tmpfs", daemons.home / "dev"):
        a = daemons("a")
        a.launch()
        try:
            resource.prlimit(a.await_ready().pid, resource.RLIMIT_CORE, (0, 0))
            os.truncate(a.directory / "store.sqlite-shm", 0)
            with suppress(PeernodeError), a.connect() as node:
                node.get("k")
            assert a.wait() == -signal.SIGBUS
        finally:
            a.kill()
    assert re.search(r'Fatal Python error: Bus error\s+Stack .*\n  File ".*/store/', a.log.read_text())
