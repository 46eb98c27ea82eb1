"""Tests of `run --socket-group`: the operations open to the group, and those reserved for the daemon's owner."""

import multiprocessing
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import msgpack
import pytest

from peernode.client import Client, NoDaemon, PeernodeError, find_socket
from peernode.frontends.dispatch import METHODS
from peernode.system.socket_group import DIRECTORY, group_id, is_trusted, share

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in, environment
from ..harness.network_namespaces import hosts
from .owner_methods import OWNER_ONLY_METHODS

pytestmark = [
    pytest.mark.fresh_interpreter,
    pytest.mark.skipif(os.getuid() != 0, reason="only root can be another user"),
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]
FORK = multiprocessing.get_context("fork")
CLUSTER = f"shared-{os.getpid()}"
USER, GROUP, OTHERS = 54321, 54322, 54323
"""User and group ids that are not in use."""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("shared")) as daemons:
        yield daemons("a", CLUSTER).start("--socket-group", str(GROUP))
        assert daemons.all[0].terminate() == 0


def as_user(
    group: int, action: Callable[[], object], primary: int = USER, more: Iterable[int] = ()
) -> object:
    """Call `action` as an unprivileged member of `group`. Return its result or error code."""

    def call() -> None:
        os.setgroups([*more, group])
        os.setgid(primary)
        os.setuid(USER)
        os.environ["PEERNODE_HOME"] = "/nowhere"
        try:
            child_end.send(action())
        except PeernodeError as error:
            child_end.send(error.code)
        except ValueError as error:
            child_end.send(str(error))

    parent_end, child_end = FORK.Pipe()
    child = FORK.Process(target=call)
    child.start()
    try:
        assert parent_end.poll(DEADLINE_S), "the child is stuck"
        result: object = parent_end.recv()
        return result
    finally:
        child.kill()
        child.join()


def connect() -> Client:
    return Client(find_socket(cluster=CLUSTER))


def test_the_group_uses_the_cluster(daemon: Daemon) -> None:
    """A group member finds the socket automatically and can use keys, events and the cache."""

    def work() -> object:
        with connect() as node, node.subscribe("news") as events:
            node.put("k", "v")
            node.publish("news", "1")
            node.cache_put("k", "cached")
            event, item, cached = events.hear(DEADLINE_S), node.get("k"), node.cache_get("k")
            return event and event.data, item and item.value, cached and cached.value

    assert as_user(GROUP, work) == (b"1", b"v", b"cached")


def test_admin_methods_are_owner_only(daemon: Daemon) -> None:
    """Exactly the `OWNER_ONLY_METHODS` are `not_allowed` for the group. Root may call them."""

    def refused() -> object:
        with connect() as node:
            names = sorted(METHODS, key="auth.login".__eq__)  # after a failed login, every method is refused
            return {name for name in names if code_of(node, name) == "not_allowed"}

    assert as_user(GROUP, refused) == OWNER_ONLY_METHODS
    with Client(DIRECTORY / f"{CLUSTER}.a.sock") as node:
        assert code_of(node, "ticket.list") == ""


def code_of(node: Client, method: str) -> str:
    try:
        node.call(method, surplus=None)
    except PeernodeError as error:
        return error.code
    return ""


def test_users_outside_the_group_cannot_connect(daemon: Daemon) -> None:
    """Users outside the group can neither discover the socket nor connect to it."""
    assert as_user(OTHERS, connect) == "no_daemon"
    assert as_user(OTHERS, lambda: Client(DIRECTORY / f"{CLUSTER}.a.sock")) == "no_daemon"


def test_group_is_checked_whatever_the_mode_of_the_socket(daemon: Daemon) -> None:
    """After `chmod 666`, a process still needs the group: as its primary one, or among any number of others."""
    path = DIRECTORY / f"{CLUSTER}.a.sock"

    def read() -> object:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(path))
            with suppress(BrokenPipeError):  # the daemon may have refused the connection already
                sock.sendall(msgpack.packb([0, 1, "auth.whoami", [{}]]))
            _, _, error, result = msgpack.unpackb(sock.recv(4096))
            return error["code"] if error else result["user"]

    path.chmod(0o666)
    try:
        assert as_user(OTHERS, read) == "not_allowed"
        assert as_user(OTHERS, read, primary=GROUP) == "default"
        assert as_user(GROUP, read, more=range(50_000, 51_000)) == "default"
    finally:
        path.chmod(0o660)
    wait_until(lambda: f"(uid {USER}) is not in the group" in daemon.log.read_text())


def test_invalid_group_fails_startup(daemons: Daemons) -> None:
    """Startup fails before creating any file if the group does not exist or the user is not a member."""
    done = daemons.command("run", "--name", "b", "--socket-group", "no-such-group")
    assert (done.returncode, done.stderr) == (
        2,
        "peernode: error: --socket-group: there is no group 'no-such-group'\n",
    )
    assert not (daemons.home / "dev").exists()
    assert as_user(GROUP, lambda: group_id(str(GROUP))) == GROUP
    assert "this user is not in the group" in str(as_user(GROUP, lambda: group_id(str(OTHERS))))


def test_unreachable_socket_directory_is_logged(daemons: Daemons, tmp_path: Path) -> None:
    """If the group cannot enter the socket's directory, the daemon starts and logs that directory."""
    (tmp_path / "closed").mkdir(mode=0o700)
    a = daemons("a").start("--socket-group", str(GROUP), "--socket", str(tmp_path / "closed" / "sock"))
    assert "cannot enter /" in a.log.read_text()


def test_socket_in_a_shared_writable_directory_is_not_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A socket is not trusted in a directory that other users can write to, because they could have planted it."""
    monkeypatch.setattr(os, "getgroups", lambda: [GROUP])
    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        path = Path(directory, "sock")
        listener.bind(str(path))
        share(path, GROUP)
        found = []
        for mode in (0o755, 0o775, 0o777):
            path.parent.chmod(mode)
            found.append(is_trusted(path, os.getuid()))
        assert found == [True, False, False]
        assert not is_trusted(path, USER)


def test_client_of_a_stopped_node_does_not_turn_to_a_shared_daemon(
    daemons: Daemons, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An application that starts before its own daemon must not read and write another cluster meanwhile."""
    (shared := tmp_path / "other.b.sock").touch()
    monkeypatch.setattr("peernode.system.socket_group.DIRECTORY", tmp_path)
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    assert find_socket() == shared

    daemons("a").start().terminate()

    with pytest.raises(NoDaemon):
        find_socket()
    assert find_socket(node="b") == find_socket(cluster="other") == shared


def test_other_user_is_informed_of_the_running_daemon(daemons: Daemons) -> None:
    """Another user sees who runs the local daemon and how to get access.

    Creating a second cluster on the machine requires confirmation.
    """
    reading = (
        "--inh-caps=+dac_read_search",
        "--ambient-caps=+dac_read_search",
    )  # Python may be installed in root's home
    with hosts(1) as (host,), TemporaryDirectory() as home:
        os.chown(home, USER, USER)
        # A client names the first daemon in /proc, so it must not see those that other tests run as other users.
        own_processes = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
        first = daemons("a").start(listen=None, prefix=(*host.prefix, *own_processes))
        beside = (
            "nsenter",
            f"--target={first.pid}",
            "--mount",
            f"--pid=/proc/{first.pid}/ns/pid_for_children",
        )
        become = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", *reading)
        command = [*host.prefix, *become, sys.executable, "-P", "-m", "peernode"]
        env = environment(Path(home))

        done = subprocess.run(
            [*beside, *command, "set", "k", "v"], env=env, capture_output=True, text=True, timeout=DEADLINE_S
        )
        assert (done.returncode, "but the user root is running one" in done.stderr) == (4, True)
        assert "ask root to start it with --socket-group GROUP" in done.stderr
        done = subprocess.run(
            [*command, "run", "--name", "b"], env=env, capture_output=True, text=True, timeout=DEADLINE_S
        )
        assert (done.returncode, "would create a second cluster" in done.stderr) == (7, True)
        assert done.stderr.endswith("peernode init --name b\n")

        terminal, its_side = os.openpty()
        streams = {"stdin": its_side, "stderr": its_side, "stdout": subprocess.PIPE}
        with subprocess.Popen(["setsid", "--ctty", *command, "run"], env=env, **streams) as second:
            try:
                output = b""
                while b"[y/N]" not in output:
                    output += os.read(terminal, 4096)
                os.write(terminal, b"y\n")
                assert second.stdout.readline().startswith(b"ready ")
            finally:
                second.kill()
                os.close(terminal)
                os.close(its_side)
