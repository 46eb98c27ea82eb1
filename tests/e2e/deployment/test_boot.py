"""Tests of unordered startup at boot: under systemd, in containers, on volumes, and with /run being cleaned."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import anyio
import pytest

import peernode

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment

pytestmark = pytest.mark.fresh_interpreter

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
CONTAINER = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")


@contextmanager
def running(
    daemons: Daemons, *arguments: str, prefix: tuple[str, ...] = ()
) -> Iterator[subprocess.Popen[str]]:
    command, pipe = [*prefix, sys.executable, "-P", "-m", "peernode", *arguments], subprocess.PIPE
    with subprocess.Popen(
        command, env=environment(daemons.home), stdout=pipe, stderr=pipe, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def test_daemon_notifies_systemd(daemons: Daemons) -> None:
    """The daemon sends systemd its readiness, watchdog pings, member counts and shutdown."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{daemons.home}")
        systemd.settimeout(DEADLINE_S)

        def wait_for_message(word: str) -> str:
            while word not in (message := systemd.recv(4096).decode()):
                pass
            return message

        a = daemons("a")
        a.launch(prefix=("env", f"NOTIFY_SOCKET=@{daemons.home}", "WATCHDOG_USEC=400000"))
        assert "members: 1 alive" in wait_for_message("READY=1")
        assert daemons.command("set", "k", "v").returncode == 0
        wait_for_message("WATCHDOG=1")
        daemons("b").launch("--seed", a.await_ready().address)
        assert wait_for_message("members: 2 alive") == f"STATUS=running: a at {a.address}; members: 2 alive"
        os.kill(a.pid, signal.SIGTERM)
        wait_for_message("STOPPING=1")


def test_commands_wait_for_a_daemon_that_is_not_up_yet(daemons: Daemons) -> None:
    """Long-running commands print a message and wait for the daemon to start. They exit with 4 on a timeout."""
    a = daemons("a").start()
    a.terminate()
    with (
        running(daemons, "watch", "config/") as watch,
        running(daemons, "subscribe", "news") as subscribe,
        running(daemons, "lock", "job", "--", "echo", "ran") as lock,
    ):
        for waiting in (watch, subscribe, lock):
            line = waiting.stderr.readline()
            message = line.partition("Z ")[2] if waiting is lock else line  # `lock` prints a timestamp
            assert message == "no daemon is running on this machine; waiting for it to become available\n"
        assert daemons.command("lock", "job", "--wait", "0s", "--", "true").returncode == 4
        assert daemons.command("watch", "--timeout", "200ms").returncode == 4
        with a.start().connect() as node:
            node.put("config/k", "v")
            assert "listening" in subscribe.stderr.readline()
            node.publish("news", "heard")
        assert "config/k" in watch.stdout.readline()
        assert "heard" in subscribe.stdout.readline()
        assert lock.stdout.readline() == "ran\n"


def test_programs_wait_for_a_daemon_that_is_not_up_yet(
    daemons: Daemons, caplog: pytest.LogCaptureFixture
) -> None:
    """Python clients wait for the daemon to start if `reconnect_s` is given, and otherwise fail immediately."""
    a = daemons("a")
    path = a.directory / "sock"

    def blocking() -> str:
        with peernode.connect_sync(path, reconnect_s=30) as node:
            return node.status()["name"]

    async def with_tasks() -> str:
        async with peernode.connect(path, reconnect_s=30) as node:
            return (await node.status())["name"]

    with pytest.raises(peernode.NoDaemon):
        peernode.connect_sync(path)
    with ThreadPoolExecutor() as threads:
        names = [threads.submit(blocking), threads.submit(anyio.run, with_tasks)]
        wait_until(lambda: caplog.text.count("waiting for it") == 2)
        a.start()
        assert [it.result() for it in names] == ["a", "a"]


def test_deleted_socket_is_recreated(daemons: Daemons) -> None:
    """The daemon recreates its deleted socket and discovery file. Connected clients are not affected."""
    a = daemons("a").start()
    with a.connect() as node:
        (a.directory / "sock").unlink()
        shutil.rmtree(daemons.home / "run")
        node.put("k", "v")
        wait_until(lambda: daemons.command("get", "k").stdout.strip() == "v")
    assert a.terminate() == 0
    assert not (a.directory / "sock").exists()


def children_of(pid: int) -> list[int]:
    return [int(it) for it in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@pytest.mark.long
@needs_root
@pytest.mark.parametrize(
    "arguments",
    [
        ("watch",),
        ("subscribe", "news"),
        ("members", "watch"),
        ("reply", "ping", "--", "cat"),
        ("register", "k"),
    ],
    ids=lambda it: it[0],
)
def test_the_first_process_of_a_container_ends_on_sigterm(
    daemons: Daemons, arguments: tuple[str, ...]
) -> None:
    """Commands exit on SIGTERM even as PID 1, to which the kernel only delivers signals that have a handler."""
    sock = daemons("a").start().directory / "sock"
    with running(daemons, "--socket", str(sock), *arguments, prefix=CONTAINER) as outside:
        assert "Ctrl-C" in outside.stderr.readline()
        os.kill(*children_of(outside.pid), signal.SIGTERM)
        assert outside.wait(DEADLINE_S) == 128 + signal.SIGTERM


@needs_root
def test_the_first_process_of_a_container_leaves_no_zombies(daemons: Daemons) -> None:
    """As PID 1, `peernode lock` reaps the orphaned processes of its command."""
    sock = daemons("a").start().directory / "sock"
    script = "(true &); (true &); echo left; exec cat /dev/zero >/dev/null"
    with running(
        daemons, "lock", "job", "--socket", str(sock), "--", "sh", "-c", script, prefix=CONTAINER
    ) as outside:
        assert outside.stdout.readline() == "left\n"
        (first,) = children_of(outside.pid)
        wait_until(lambda: len(children_of(first)) == 1, what="the orphans to be reaped")


@pytest.mark.long
def test_group_permissions_are_removed_from_the_data_directory(daemons: Daemons) -> None:
    """The daemon removes group permissions from its data directory, as Kubernetes' fsGroup adds them.

    A world-readable key file is still rejected.
    """
    a = daemons("a").start()
    a.terminate()
    subprocess.run(["chmod", "-R", "g+rwXs", daemons.home], check=True)
    a.start()
    assert f"removed group permissions from {a.directory} (some orchestrators add them" in a.log.read_text()
    assert [it.name for it in (a.directory, *a.directory.iterdir()) if it.stat().st_mode & 0o077] == []
    assert daemons.command("health").stdout == "healthy\n"
    a.terminate()
    (a.directory / "node.key").chmod(0o664)
    a.launch()
    assert a.wait() == 1


def test_a_registration_lives_as_long_as_its_command(daemons: Daemons) -> None:
    """A registered key survives a daemon restart, and is removed everywhere when the command or `register` dies."""
    a, b = daemons.start("ab")
    script = ("sh", "-c", "echo $$; exec tail -f /dev/null")
    with b.connect() as on_b:
        with running(daemons, "register", "web/1", "up", "--node", "a", "--", *script) as register:
            pid = int(register.stdout.readline())
            first = wait_until(lambda: on_b.get("web/1"))
            a.kill()
            a.start()
            wait_until(lambda: (on_b.get("web/1") or first).version != first.version)
            os.kill(pid, signal.SIGKILL)
            assert register.wait(DEADLINE_S) == 128 + signal.SIGKILL
        wait_until(lambda: on_b.get("web/1") is None)
        with running(daemons, "register", "web/2", "--node", "a", "--", *script) as register:
            wait_until(lambda: on_b.get("web/2"))
        wait_until(lambda: on_b.get("web/2") is None)


@pytest.mark.anyio
async def test_a_registration_ends_with_its_block(daemons: Daemons) -> None:
    """Leaving a `register` block removes the key, unless a newer registration has replaced it."""
    async with peernode.connect(daemons("a").start().directory / "sock") as node:
        async with node.register("web/1", "up"):
            assert (await node.get("web/1")).value == b"up"
        assert await node.get("web/1") is None
        async with node.register("web/1", "old") as old, node.register("web/1", "new"):
            old.close()
            assert (await node.get("web/1")).value == b"new"
