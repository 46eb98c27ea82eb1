"""Tests of the registry through which clients find the daemons running on this machine."""

import os
import socket
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from peernode.client import NoDaemon, find_socket
from peernode.client.transport.channel import Channel
from peernode.system import daemon_registry
from peernode.system.daemon_registry import Registration, make_private, process_started, register, running

from ...waiting import wait_until


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc")
def test_zombie_process_is_not_running() -> None:
    """A killed process counts as exited at once, even if its parent never reaps it."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        assert process_started(process.pid) == process_started(process.pid) is not None
        process.kill()
        wait_until(lambda: process_started(process.pid) is None, what="the unreaped process to exit")
        assert Path(f"/proc/{process.pid}").exists()


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc")
def test_process_is_running_until_its_last_thread_exits() -> None:
    """A process whose main thread has exited still counts as running: other threads hold its files and ports."""
    lives_on = (
        "import ctypes, threading as t; t.Thread(target=input).start(); ctypes.CDLL(None).pthread_exit(None)"
    )
    with subprocess.Popen([sys.executable, "-c", lives_on], stdin=subprocess.PIPE) as process:
        started = process_started(process.pid)
        wait_until(lambda: state(process.pid) == "Z", what="the end of the first thread")
        assert process_started(process.pid) == started is not None
        process.kill()
        wait_until(lambda: process_started(process.pid) is None, what="the end of the other thread")


def test_ambiguous_node_name_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If several clusters have a node of one name, the client must name the cluster too."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    pid, started = os.getpid(), process_started(os.getpid()) or "unknown"
    for cluster in ("alpha", "dev"):
        register(Registration(pid, started, "n1", cluster, "", f"/{cluster}", "", f"/{cluster}/n1"))

    with pytest.raises(NoDaemon, match="n1 of alpha, n1 of dev"):
        find_socket(node="n1")
    assert find_socket(node="n1", cluster="alpha") == Path("/alpha")


def test_restart_during_a_scan_keeps_the_new_registration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A scan that has read a stale registration does not remove the one that a restart has just written."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    own = process_started(os.getpid()) or "unknown"
    killed = Registration(os.getpid(), "long ago", "a", "dev", "", "", "", str(tmp_path))
    restarted = killed._replace(started=own)
    register(killed)

    def start_again(pid: int) -> str:
        register(restarted)
        return own

    with monkeypatch.context() as meanwhile:
        meanwhile.setattr(daemon_registry, "process_started", start_again)
        assert running() == []
    assert running() == [restarted]


def test_dead_daemon_without_data_dir_is_unregistered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead daemon's registration is removed once its data directory is gone, as after a demo or a test."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    register(Registration(os.getpid(), "long ago", "a", "dev", "", "", "", str(tmp_path / "gone")))
    assert running() == []
    assert list((tmp_path / "run").iterdir()) == []


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_client_rejects_a_socket_of_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client rejects a socket on which another user's process listens.

    In a shared directory, any user could take over a daemon's socket path and receive keys and values.
    """
    path = tmp_path / "sock"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        connected = Channel(path)
        connected.close()
        monkeypatch.setattr(os, "getuid", lambda: os.geteuid() + 1)
        with pytest.raises(NoDaemon, match="belongs to another user"):
            Channel(path)


@pytest.mark.skipif(os.getuid() != 0, reason="only root can change the owner of a link")
def test_symlink_of_another_user_is_not_a_private_directory(tmp_path: Path) -> None:
    """A symlink owned by another user is rejected, because that user could later redirect it."""
    (tmp_path / "ours").mkdir(mode=0o700)
    (tmp_path / "link").symlink_to("ours")
    make_private(tmp_path / "link")
    os.lchown(tmp_path / "link", 1, 1)
    with pytest.raises(PermissionError, match="must be owned by you"):
        make_private(tmp_path / "link")


def test_no_daemon_traceback_shows_a_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An uncaught `NoDaemon` shows its hint below the traceback."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    for name in ("DIRECTORY", "PROCESSES"):  # another user's daemon on this machine would change the hint
        monkeypatch.setattr(f"peernode.system.socket_group.{name}", tmp_path)

    with pytest.raises(NoDaemon) as caught:
        find_socket()

    assert traceback.format_exception_only(caught.value)[-1] == "hint: start one with: peernode run\n"
