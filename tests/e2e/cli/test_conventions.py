"""Tests of commands as processes: standard streams, signals, imports, and daemons that start and stop."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment
from ..harness.patched_daemon import patched
from ..harness.shell import CommandResult, Shell, reached, shell_in
from ..redis.servers import free_port

HEAVY = {"trio", "msgspec", "cryptography", "peernode.protocol"}
UNUSED_BY_GET_AND_SET = {
    *("asyncio", "concurrent", "decimal", "email", "hashlib", "http", "logging", "random", "sqlite3", "ssl"),
    *("subprocess", "tempfile", "importlib.metadata", "click.shell_completion", "blake3", "dns", "lupa"),
    *("peernode.api", "peernode.async_client", "peernode.bridges", "peernode.daemon", "peernode.limits"),
    *("peernode.cli.blob_transfer", "peernode.cli.formats", "peernode.client.blobs"),
    *("peernode.client.near_cache", "peernode.client.tunnel", "peernode.run_options"),
}
"""Modules that other commands need, and that would slow down every call of `get` and `set` in a shell script."""


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with shell_in(tmp_path_factory.mktemp("home")) as shell:
        yield shell


# Exit codes


@pytest.mark.parametrize(
    ("code", "said", "arguments"),
    [
        (1, "No space left", "get streams --node a >/dev/full"),
        (1, "No space left", "members --node a --json >/dev/full"),
        (1, "Bad file descriptor", "set streams - --node a <&-"),
        (0, "", "get streams --node a >&-"),
        (3, "", "get no/such --node a 2>&-"),
    ],
)
def test_streams_that_are_closed_or_full(cli: Shell, code: int, said: str, arguments: str) -> None:
    """A closed or full standard stream causes at most a one-line error.

    Unreadable stdin is never stored as an empty value.
    """
    cli("set", "streams", "v", "--node", "a")
    result = subprocess.run(
        f"{sys.executable} -P -m peernode {arguments}",
        shell=True,
        capture_output=True,
        env=environment(cli.home),
        timeout=DEADLINE_S,
        check=False,
    )

    assert (result.returncode, result.stdout, said in result.stderr.decode()) == (code, b"", True)
    assert len(result.stderr.splitlines()) == (1 if said else 0)
    assert cli("get", "streams", "--node", "a").out == b"v"


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        (1, ("run", "--name", "a")),  # already running
        (2, ("run", "--name", "Not A Name")),
        (2, ("run", "--name", "x", "--cluster", "run")),
        (2, ("run", "--name", "x", "--listen", "h:port")),
        (2, ("run", "--name", "x", "--seed", "a..b:1")),
        (2, ("run", "--name", "x", "--tag", "no-equals-sign")),
        (2, ("run", "--name", "x", "--tag", os.fsdecode(b"no=UTF-8\xff"))),
        (7, ("run", "--name", "x", "--seed", "127.0.0.1:1", "--listen", "127.0.0.1:1")),
        (7, ("run", "--name", "x", "--ticket", "pn1nonsense")),
    ],
)
def test_a_daemon_that_does_not_start_has_its_exit_code(
    cli: Shell, code: int, arguments: tuple[str, ...]
) -> None:
    """A daemon that cannot start exits with a specific code and a one-line reason."""
    result = cli(*arguments)

    assert (result.code, result.out) == (code, b"")
    assert "error: " in result.err
    assert "Traceback" not in result.err
    report = json.loads(cli(*arguments, "--json").err.splitlines()[-1])["error"]
    assert (report["code"], set(report)) == (
        {1: "internal", 2: "invalid", 7: "not_allowed"}[code],
        {"code", "message", "hint"},
    )


def test_a_daemon_that_does_not_answer_is_exit_5(cli: Shell) -> None:
    """A request that exceeds --timeout exits with 5 and warns that the write may still happen.

    Ctrl-C before the timeout exits with 130.
    """
    os.kill(cli.b.pid, signal.SIGSTOP)
    try:
        late = cli("set", "late", "v", "--node", "b", "--timeout", "200ms", "--json")
        assert (late.code, late.error["code"]) == (5, "timeout")
        assert late.error["hint"] == "the request may still be carried out"

        command = [sys.executable, "-P", "-m", "peernode", "get", "k", "--node", "b", "--timeout", "1h"]
        waiting = subprocess.Popen(command, env=environment(cli.home), stderr=subprocess.PIPE)
        wait_until(lambda: is_connected(waiting.pid))
        waiting.send_signal(signal.SIGINT)
        assert waiting.communicate(timeout=DEADLINE_S)[1] == b"\n"
        assert waiting.returncode == 130
    finally:
        os.kill(cli.b.pid, signal.SIGCONT)
    wait_until(lambda: reached(cli.a, "b") and reached(cli.b, "a"))


def is_connected(pid: int) -> bool:
    """Return whether the process has an open socket, which suggests that it is waiting for a response."""
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed in the meantime
            if str(file.readlink()).startswith("socket:"):
                return True
    return False


# Imports


@pytest.mark.parametrize(
    "arguments",
    [
        ("set", "light", "v"),
        ("get", "light"),
        ("ls",),
        ("del", "light"),
        ("members",),
        ("status",),
        ("health",),
        ("invite",),
        ("ticket", "list"),
        ("join", "127.0.0.1:1"),
        ("version",),
    ],
)
def test_client_commands_avoid_heavy_imports(cli: Shell, arguments: tuple[str, ...]) -> None:
    """Client commands do not import trio, msgspec, cryptography or the protocol package."""
    assert imported(cli, *arguments, "--node", "b") & HEAVY == set()


@pytest.mark.parametrize("arguments", [("set", "light", "v"), ("get", "light"), ("get", "light", "--json")])
def test_get_and_set_import_only_what_they_use(cli: Shell, arguments: tuple[str, ...]) -> None:
    """`get` and `set` load no other command, no optional part of the client and no slow standard module."""
    cli("set", "light", "v", "--node", "b")
    modules = imported(cli, *arguments, "--node", "b")

    assert "peernode.client.blocking" in modules
    assert modules & UNUSED_BY_GET_AND_SET == set()
    assert {it for it in modules if it.startswith("peernode.cli.commands.")} <= {
        "peernode.cli.commands.kv_crud"
    }


@pytest.mark.fresh_interpreter
def test_a_command_does_not_collect_its_imports(cli: Shell) -> None:
    """The garbage collector is on while a command runs, but never traverses the objects that imports created."""
    report = "gc.callbacks.append(lambda *_: print('young', len(gc.get_objects(0)), file=sys.stderr))"
    enabled = "os._exit = lambda code, real=os._exit: real(code if gc.isenabled() else 99)"
    prefix = patched(f"import os, sys\n{report}\n{enabled}")
    command = [*prefix, sys.executable, "-P", "-m", "peernode", "set", "light", "v", "--node", "b"]
    result = subprocess.run(
        command, capture_output=True, text=True, env=environment(cli.home), timeout=DEADLINE_S, check=True
    )

    assert max(map(int, re.findall(r"young (\d+)", result.stderr)), default=0) < 5000


def test_the_check_of_imports_can_fail(cli: Shell) -> None:
    """The import check detects all heavy packages in `init`, which does need them."""
    assert imported(cli, "init", "--name", "heavy", "--cluster", "heavy") >= HEAVY


def imported(cli: Shell, *arguments: str) -> set[str]:
    """Return the modules that a command imports."""
    command = [sys.executable, "-X", "importtime", "-P", "-m", "peernode", *arguments]
    result = subprocess.run(
        command, capture_output=True, text=True, env=environment(cli.home), timeout=DEADLINE_S, check=False
    )
    assert result.returncode == 0, result.stderr
    loaded = re.findall(r"^import time:.*\| +([\w.]+)", result.stderr, re.M)
    return set(loaded)


# The cluster


def test_health_is_exit_8_while_a_member_is_dead(cli: Shell) -> None:
    """`health` exits with 8 and gives the reason while a member is dead, and exits with 0 otherwise."""
    assert cli("health", "--node", "a") == CommandResult(0, b"healthy\n", "")
    cli.b.kill()
    wait_until(lambda: cli.a.state_of("b") == "dead")

    sick = cli("health", "--node", "a")
    assert (sick.code, sick.out.splitlines()[0]) == (8, b"degraded")
    report = cli("health", "--node", "a", "--json")
    assert (report.code, report.json["healthy"]) == (8, False)
    assert [reason.startswith("b is dead: ") for reason in report.json["reasons"]] == [True]
    assert cli("status", "--node", "a", "--json").json["members"] == {"alive": 1, "dead": 1}

    cli.b.start()
    wait_until(lambda: cli("health", "--node", "a").code == 0)


def test_leave_stops_the_daemon_gracefully(cli: Shell) -> None:
    """After `leave`, the daemon exits with 0, and peers show it as `left` and keep its writes.

    The next `run` rejoins the cluster.
    """
    with cli.b.connect() as client:
        client.put("legacy", "v")
    assert cli("leave", "--node", "b", "--json") == CommandResult(0, b'{"leaving": true}\n', "")

    assert cli.a.state_of("b") == "left"
    assert cli.b.wait() == 0
    assert cli("get", "legacy", "--node", "a").out == b"v"
    assert cli("health", "--node", "a").code == 0
    cli.b.start()
    wait_until(lambda: cli.a.state_of("b") == "alive")


# Data directories


def test_run_starts_the_cluster_that_init_created(daemons: Daemons) -> None:
    """`init` creates a cluster and prints its data directory without starting it. `run` then starts it."""
    created = daemons.command("init", "--name", "a")
    a = daemons("a")
    assert (created.returncode, created.stdout) == (0, f"{a.directory}\n")
    assert created.stderr.startswith(f"peernode: new cluster: its key is {a.directory / 'cluster.key'}\n")

    again = daemons.command("init", "--name", "a")
    assert (again.returncode, again.stdout) == (1, "")
    assert again.stderr.splitlines() == [
        f"error: {a.directory} belongs to a cluster already",
        "hint: start it with: peernode run",
    ]
    assert a.start().ready.endswith("(alone)")


def test_custom_data_directory_and_socket(daemons: Daemons, tmp_path: Path) -> None:
    """--node finds a daemon that was started with a custom --data-dir and --socket."""
    directory, sock = tmp_path / "elsewhere", tmp_path / "s"
    a = daemons("a").start("--data-dir", str(directory), "--socket", str(sock))

    status = json.loads(daemons.command("status", "--node", "a", "--json").stdout)
    assert (status["data_dir"], status["socket"]) == (str(directory), str(sock))
    assert f" socket {sock} " in a.ready
    assert not a.directory.exists()


def test_data_directory_name_need_not_be_utf8(daemons: Daemons, tmp_path: Path) -> None:
    """A data directory name that is not valid UTF-8 works, and is escaped in responses."""
    directory = os.fsdecode(os.fsencode(tmp_path) + b"/caf\xe9")
    daemons("a").start("--data-dir", directory, "--socket", str(tmp_path / "s"))
    status = json.loads(daemons.command("status", "--node", "a", "--json").stdout)
    assert status["data_dir"] == f"{tmp_path}/caf\\xe9"


def test_the_port_is_kept(daemons: Daemons) -> None:
    """A restarted daemon listens on its previous port, so that its peers can find it."""
    a = daemons("a").start(listen=f"127.0.0.1:{free_port()}")  # not an ephemeral port, which may be taken
    first = a.address
    a.terminate()

    assert a.start().address == first
