"""Tests of `register` with health checks and draining, as real processes."""

import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from peernode.child_command import running_pids
from peernode.cli.root import run
from peernode.client import Client
from peernode.client.service_registration import EphemeralKey, KeyChannel

from ...waiting import DEADLINE_S, wait_until
from ..client.background_forms import FORMS, opened
from ..harness.daemons import Daemons, environment
from ..harness.ordering import paused
from ..redis.servers import free_port

Register = Callable[..., subprocess.Popen[str]]
WEB = ("--service", "web", "--port", "80")
FAST = ("--check-interval", "50ms")
SERVER = (
    *("--", sys.executable, "-Suc"),
    "import signal; signal.signal(signal.SIGHUP, lambda *_: print('reloaded')); print('started')\n"
    "while True: signal.pause()",
)


@pytest.fixture
def node(daemons: Daemons) -> Iterator[Client]:
    with daemons("a").start().connect() as client:
        yield client


@pytest.fixture
def register(daemons: Daemons, tmp_path: Path) -> Iterator[Register]:
    """Yield a function that starts `register` in `tmp_path`, with a proxy in its environment that refuses."""
    env = {**environment(daemons.home), "http_proxy": f"http://127.0.0.1:{free_port()}", "no_proxy": ""}
    with ExitStack() as stack:

        def start(*arguments: str) -> subprocess.Popen[str]:
            command = [sys.executable, "-P", "-m", "peernode", "register", *arguments]
            process = subprocess.Popen(command, env=env, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def await_states(node: Client, *states: str) -> str:
    """Wait until the instances have these states, and return their reasons."""

    def matching() -> list[str] | None:
        instances = node.catalog()
        is_match = sorted(it["state"] for it in instances) == sorted(states)
        return ["", *(it["reason"] for it in instances)] if is_match else None

    return "".join(wait_until(matching, what=f"the states {states}"))


def test_an_http_check_decides_the_state(node: Client, register: Register) -> None:
    """An instance is offered only after it passes, survives two failures, and is withdrawn after three."""
    statuses = iter([503, 200, 500, 500, 200, 502, 502, 503])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status = next(statuses, 404)
            if status == 500:
                wait_until(lambda: seen)
            self.send_response(status)
            self.end_headers()

    seen: list[str] = []
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, node.watch("services/") as watch:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        register(*WEB, *FAST, "--check", f"http://127.0.0.1:{server.server_port}/healthz")
        changes = (it.value for it in watch if it.value)
        assert b'"starting"' in next(changes)
        assert b'"passing"' in next(changes)
        seen.append("passing")
        assert b'"failing","reason":"HTTP status 503"' in next(changes)
        server.shutdown()


def test_only_changes_are_written(daemons: Daemons, node: Client, register: Register, tmp_path: Path) -> None:
    """A reason that varies causes no write, and a daemon restart does not offer a failing instance."""
    runs = tmp_path / "runs"
    register(*WEB, *FAST, "--check-command", r"printf x >>runs; printf 'a\n\033%s\n' $$; test -e up")
    assert await_states(node, "failing").startswith("exit code 1: ")
    (written,), count = node.scan("services/"), runs.stat().st_size
    wait_until(lambda: runs.stat().st_size > count + 5)
    assert list(node.scan("services/")) == [written]

    daemons.all[0].kill()
    daemons.all[0].start()
    assert [it["state"] for it in wait_until(node.catalog)] == ["failing"]
    (tmp_path / "up").touch()
    await_states(node, "passing")


@pytest.mark.parametrize("check", [(), ("--check-command", "true")], ids=["unchecked", "checked"])
def test_a_deleted_instance_returns(node: Client, register: Register, check: tuple[str, ...]) -> None:
    """An instance whose key is deleted is written again, although its state has not changed."""
    register(*WEB, *check)
    await_states(node, "passing")
    (written,) = node.scan("services/")
    node.delete(written.key)
    assert wait_until(lambda: node.get(written.key)).value == written.value


@pytest.mark.parametrize(("login", "options"), [("u:p%40", ()), ("u", ("--check-password-file", "password"))])
def test_a_check_sends_its_password(
    node: Client, register: Register, tmp_path: Path, login: str, options: tuple[str, ...]
) -> None:
    """The user of a URL is sent with basic authentication, and with the password from the URL or from a file."""
    (tmp_path / "password").write_text("p@\n")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.headers["Authorization"] == "Basic dTpwQA==" else 401)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        register(*WEB, *FAST, *options, "--check", f"http://{login}@127.0.0.1:{server.server_port}/")
        decided = wait_until(lambda: [it for it in node.catalog() if it["state"] != "starting"])
        server.shutdown()
    assert [it["state"] for it in decided] == ["passing"]


def test_all_checks_must_pass(node: Client, register: Register, tmp_path: Path) -> None:
    """A second check does not replace the first, and the reason says which URL fails."""
    with socket.socket() as first, socket.create_server(("127.0.0.1", 0)) as second:
        first.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{it.getsockname()[1]}" for it in (first, second)]
        checks = [f"--check=tcp://{it}" for it in addresses]
        register(*WEB, *checks, "--check-command", "test ! -e down", "--check-command", "true")
        assert await_states(node, "failing") == f"{addresses[0]}: Connection refused"
        first.listen()
        await_states(node, "passing")
        (tmp_path / "down").touch()
        assert await_states(node, "failing") == "exit code 1"


@pytest.mark.usefixtures("node")
def test_exit_codes_count_if_sigchld_is_ignored(daemons: Daemons) -> None:
    """A supervisor can pass on an ignored SIGCHLD, with which the kernel discards the exit code of every child."""
    program = "import os, signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN)\n"
    program += "os.execv(sys.argv[1], sys.argv[1:])"
    command = [sys.executable, "-c", program, sys.executable, "-P", "-m", "peernode", "register", "k"]
    env = environment(daemons.home)
    assert subprocess.call([*command, "--", "sh", "-c", "exit 9"], env=env, timeout=DEADLINE_S) == 9
    with subprocess.Popen(
        [*command, *FAST, "--check-command", "exit 1"], env=env, stderr=subprocess.PIPE
    ) as process:
        verdict = next(line for line in process.stderr if b"passing" in line or b"failing" in line)
        process.terminate()
    assert b"failing" in verdict


def test_a_key_exists_while_its_check_passes(node: Client, register: Register, tmp_path: Path) -> None:
    """`register KEY` writes and deletes its key as the check passes and fails."""
    register("k", "v", *FAST, "--check-command", "touch ran; test -e up")
    wait_until((tmp_path / "ran").exists)
    assert node.get("k") is None
    for _ in range(2):
        (tmp_path / "up").touch()
        assert wait_until(lambda: node.get("k")).value == b"v"
        (tmp_path / "up").unlink()
        wait_until(lambda: node.get("k") is None)


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_a_hung_check_leaves_no_process(
    node: Client, register: Register, tmp_path: Path, ending: int
) -> None:
    """A check's processes, even in another session, end at its timeout and with `register`."""
    mark = f"{tmp_path}-check"
    process = register(*WEB, "--check-command", f"MARK={mark} setsid tail -f /dev/null & wait")
    first = wait_until(lambda: running_pids(mark, None))
    wait_until(lambda: (pids := running_pids(mark, None)) and not pids & first)
    if ending == signal.SIGTERM:
        assert await_states(node, "failing") == "the check did not finish within 1 s"
    process.send_signal(ending)
    assert process.wait(DEADLINE_S) == -ending
    wait_until(lambda: not running_pids(mark, None))
    await_states(node)


def test_an_overlapping_restart_drains_only_the_old_instance(node: Client, register: Register) -> None:
    """SIGTERM withdraws an instance while its command runs on. SIGHUP does not, and a second SIGTERM stops it."""
    old = register(*WEB, "--drain", "1h", *SERVER)
    assert old.stdout.readline() == "started\n"
    old.send_signal(signal.SIGHUP)
    assert old.stdout.readline() == "reloaded\n"
    new = register(*WEB, "--drain", "100ms", *SERVER)
    await_states(node, "passing", "passing")
    old.terminate()
    await_states(node, "draining", "passing")
    old.send_signal(signal.SIGHUP)
    assert old.stdout.readline() == "reloaded\n"
    old.terminate()
    assert old.wait(DEADLINE_S) == 128 + signal.SIGTERM
    await_states(node, "passing")
    new.terminate()
    assert new.wait(DEADLINE_S) == 128 + signal.SIGTERM
    assert node.catalog() == []


def test_a_paused_register_is_withdrawn(node: Client, register: Register, tmp_path: Path) -> None:
    """Without checks there is no evidence. After the pause, the old result is not published again."""
    (tmp_path / "up").touch()
    process = register(*WEB, "--check-command", "test -e up")
    await_states(node, "passing")
    process.send_signal(signal.SIGSTOP)
    await_states(node)
    (tmp_path / "up").unlink()
    process.send_signal(signal.SIGCONT)
    assert [it["state"] for it in wait_until(node.catalog)] == ["failing"]
    (tmp_path / "up").touch()
    await_states(node, "passing")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--service a_b --port 80", "not a DNS label"),
        ("--service web", "requires --port"),
        ("--service web --port 0", "from 1 to 65535"),
        ("--service web --port 80 --address 0.0.0.0", "not an address"),
        ("--service web --port 80 --address host:80", "without a port"),
        ("--service web --port 80 ./serve", "goes after --"),
        ("k --check https://127.0.0.1 --check-host example.org:443", "without a port"),
        ("k --check tcp://127.0.0.1:80 --check-host example.org", "requires an HTTP --check"),
        ("k --check http://127.0.0.1 --check-password-file /dev/null", "http://USER@HOST"),
        ("k --port 80", "requires --service"),
        ("", "Missing argument"),
    ],
)
def test_bad_options_are_refused(arguments: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    """A registration that readers would skip is refused with the reason."""
    assert run(["register", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("rival", "ab", ids=["same node", "other node"])
def test_a_key_returns_after_a_second_copy_exits(
    daemons: Daemons, register: Register, monkeypatch: pytest.MonkeyPatch, rival: str
) -> None:
    """The command and every client leave their key to a second copy, and write it again once that one has gone."""
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    members = dict(zip("ab", daemons.start("ab"), strict=True))
    keys = [*FORMS, "command"]
    with members["a"].connect() as node, members[rival].connect() as other, ExitStack() as stack:

        def await_values(client: Client, value: bytes) -> None:
            wait_until(lambda: all(item and item.value == value for item in client.get_many(keys)))

        register("command", "first", "--node", "a")
        for form in FORMS:
            stack.enter_context(opened(form, members["a"], "register", form, "first"))
        stack.enter_context(node.register("deleted"))
        await_values(other, b"first")
        with ExitStack() as copies:
            for key in keys:
                copies.enter_context(other.register(key, "second"))
            await_values(node, b"second")
            written = list(node.get_many(keys))
            node.delete("deleted")
            wait_until(lambda: node.get("deleted"))
            assert list(node.get_many(keys)) == written
        await_values(other, b"first")


def test_a_key_outlasts_a_paused_daemon(daemons: Daemons, node: Client) -> None:
    """A check for the key that gets no answer does not give up the connection, which would delete the key."""
    a = daemons.all[0]
    connections = []

    def connect() -> KeyChannel:
        connections.append(KeyChannel(node.path, timeout_s=DEADLINE_S))
        return connections[-1]

    with closing(EphemeralKey(connect, "key", None, None)) as key:
        assert key.set("value")
        connections[0].timeout_s = 0.01
        with paused(a.pid):
            assert not any(key.set("value") for _ in range(3))
        connections[0].timeout_s = DEADLINE_S
        node.delete("key")
        wait_until(lambda: key.set("value"))
    assert len(connections) == 1
