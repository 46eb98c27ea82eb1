"""Tests of command-line conventions: help, exit codes, daemon selection and the cluster commands."""

from __future__ import annotations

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

from peernode.cli.commands.watch_members import STATES
from peernode.cli.root import MODULES, run
from peernode.protocol.membership.table import MemberState

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment
from ..harness.patched_daemon import patched
from ..harness.shell import CommandResult, Shell, reached, shell_in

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


# Help


def test_help_lists_one_command_per_line(cli: Shell) -> None:
    """Every command has its own line, with its summary in an aligned second column, within 80 columns."""
    result = cli("--help")
    lines = result.out.decode().splitlines()

    assert (result.code, result.err) == (0, "")
    assert max(map(len, lines)) < 80
    assert [line[:14].strip() for line in lines if re.match(r"  [a-z][a-z -]{9}  [A-Z]", line)] == [*MODULES]


def test_no_command_shows_the_help_on_stderr(cli: Shell) -> None:
    """Without arguments, `peernode` prints its help on stderr and exits with 2."""
    bare = cli()

    assert (bare.code, bare.out) == (2, b"")
    assert bare.err == cli("--help").out.decode() + "\n" or bare.err == cli("--help").out.decode()


@pytest.mark.fast
@pytest.mark.parametrize("command", sorted(MODULES))
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """`COMMAND --help` exits with 0, prints nothing on stderr, and needs no daemon."""
    code = run([command, "--help"])

    shown = capsys.readouterr()
    assert (code, shown.err) == (0, "")
    assert shown.out.startswith(f"Usage: peernode {command} ")


def test_a_mistyped_command_is_guessed(cli: Shell) -> None:
    """A mistyped command exits with 2 and suggests the closest name."""
    result = cli("memebrs")

    assert (result.code, result.out) == (2, b"")
    assert "Did you mean members?" in result.err


def test_json_help_lists_every_command(cli: Shell) -> None:
    """`help COMMAND` equals `COMMAND --help`, and `help --json` lists all commands with their parameters."""
    assert cli("help", "cluster", "cut").out == cli("cluster", "cut", "--help").out
    assert cli("help", "no", "such", "--json").error["code"] == "invalid"

    commands = {command["name"]: command for command in cli("help", "--json").json["commands"]}
    assert set(MODULES) <= {name.split()[0] for name in commands}
    (topic, data, *options) = [p for p in commands["publish"]["parameters"] if p["name"] != "as_json"][-3:]
    assert (topic["name"], topic["required"], data["required"]) == ("topic", True, False)
    assert options[0]["options"] == ["--acks"]


def test_version_names_program_and_version(cli: Shell) -> None:
    """`version` prints the same version as text and as JSON, and it matches the daemon's."""
    version = cli("version", "--json").json["version"]

    assert cli("version").out == f"peernode {version}\n".encode()
    assert cli("status", "--node", "a", "--json").json["version"] == version


# Exit codes


@pytest.mark.parametrize(
    ("code", "name", "arguments"),
    [
        (2, "invalid", ("frobnicate",)),
        (2, "invalid", ("get",)),
        (2, "invalid", ("get", "k", "--no-such-option")),
        (2, "invalid", ("get", "k", "-o", "yaml")),
        (2, "invalid", ("get", "k", "--timeout", "soon")),
        (2, "invalid", ("set", "", "v", "--node", "a")),
        (2, "too_large", ("set", "k" * 1025, "v", "--node", "a")),
        (2, "invalid", ("ls", "--limit", "0", "--node", "a")),
        (2, "invalid", ("join", "nonsense:port", "--node", "a")),
        (2, "invalid", ("invite", "--uses", "0", "--node", "a")),
        (2, "invalid", ("invite", "--uses", "9" * 30, "--node", "a")),
        (2, "invalid", ("get", "k", "--keyspace", "\udcff", "--node", "a")),
        (2, "invalid", ("invite", "--ttl", "10000h", "--node", "a")),
        (2, "invalid", ("members", "--state", "daed", "--node", "a")),
        (2, "invalid", ("members", "watch", "--state", "daed", "--node", "a")),
        (3, "not_found", ("get", "no/such", "--node", "a")),
        (3, "not_found", ("ticket", "revoke", "00" * 8, "--node", "a")),
        (4, "no_daemon", ("get", "k", "--node", "nobody")),
        (4, "no_daemon", ("get", "k", "--socket", "/no/such/socket")),
        (4, "no_daemon", ("get", "k", "--cluster", "elsewhere")),
        (1, "invalid", ("init", "--name", "a")),
    ],
)
def test_each_error_has_its_exit_code(cli: Shell, code: int, name: str, arguments: tuple[str, ...]) -> None:
    """Each error has its exit code, and goes to stderr as text or, with --json, as one object."""
    result = cli(*arguments, "--json")
    assert (result.code, result.error["code"]) == (code, name)
    plain = cli(*arguments)
    assert (plain.code, plain.out) == (code, b"")
    assert plain.err.startswith("error: ")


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


# Daemon selection


def test_the_first_of_several_daemons_is_named(cli: Shell) -> None:
    """Without --node, a command uses the first daemon by name and mentions this on stderr.

    The note is omitted with --quiet and when an error is printed as JSON.
    """
    chosen = cli("status", "--json")

    assert chosen.json["name"] == "a"
    assert chosen.err == "using node a (others: b); choose with --node\n"
    assert cli("status", "--json", "--quiet").err == ""
    assert cli("get", "no/such", "--json").error["code"] == "not_found"
    assert cli("status", "--json", "--node", "b").err == ""


def test_socket_variable_selects_the_daemon(cli: Shell) -> None:
    """PEERNODE_SOCKET selects the daemon, unless --node or --socket overrides it."""
    sock_a, sock_b = (str(daemon.directory / "sock") for daemon in (cli.a, cli.b))

    def name(*options: str) -> str:
        return str(cli("status", "--json", *options, PEERNODE_SOCKET=sock_b).json["name"])

    assert [name(), name("--node", "a"), name("--socket", sock_a)] == ["b", "a", "a"]
    assert cli("status", PEERNODE_SOCKET="/no/such/socket").code == 4


def test_global_options_work_before_and_after_the_command(cli: Shell) -> None:
    """Global options work before and after the command, with or without `=`."""
    cli("set", "order", "v", "--node", "a")
    for arguments in (
        ("--node", "a", "get", "order"),
        ("--node=a", "-o", "raw", "get", "order"),
        ("--node=a", "-oraw", "get", "order"),
        ("-q", "--timeout", "3s", "kv", "get", "order", "--node", "a"),
    ):
        assert cli(*arguments) == CommandResult(0, b"v", "")


def test_without_any_daemon_the_hint_is_to_start_one(cli: Shell, tmp_path: Path) -> None:
    """If no daemon is running, a command exits with 4 and shows how to start one."""
    result = cli("members", "--json", home=tmp_path)

    assert (result.code, result.error["hint"]) == (4, "start one with: peernode run")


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


def test_members_as_json(cli: Shell) -> None:
    """`members --json` has the documented fields and lists the local node first."""
    members = cli("members", "--node", "b", "--json").json

    assert [(m["name"], m["state"], m["address"]) for m in members] == [
        ("b", "alive", cli.b.address),
        ("a", "alive", cli.a.address),
    ]
    assert all({"name", "id", "address", "state", "run", "why"} <= set(m) for m in members)
    assert [m["id"] for m in members] == [daemon.ready.split()[2] for daemon in (cli.b, cli.a)]
    assert all(isinstance(m["run"], int) and m["why"] for m in members)


def test_members_can_be_filtered(cli: Shell) -> None:
    """`members` filters by state and by tag, in JSON lines and in table output."""

    def names(*options: str) -> list[str]:
        lines = cli("members", "--node", "b", "-o", "jsonl", *options).out.splitlines()
        return [json.loads(line)["name"] for line in lines]

    assert names() == ["b", "a"]
    assert names("--tag", "zone=north") == names("--tag", "zone") == ["a"]
    assert names("--tag", "zone=south") == names("--tag", "zone=") == []
    assert names("--state", "dead") == []
    north = ("members", "--node", "b", "--tag", "zone=north")
    table = wait_until(lambda: b" alive " in (out := cli(*north).out) and out).decode().splitlines()
    assert table[0].split() == ["NAME", "STATE", "FOR", "ADDRESS", "ID", "RTT", "TAGS", "WHY"]
    assert (len(table), table[1].split()[:2], "zone=north" in table[1]) == (2, ["a", "alive"], True)


def test_members_can_be_filtered_by_every_state() -> None:
    """The CLI's copy of the member states matches `MemberState`, which the CLI avoids importing."""
    assert tuple(MemberState) == STATES


def test_status_as_json(cli: Shell) -> None:
    """`status --json` has the documented fields and types."""
    ask = ("status", "--node", "a", "--json")
    status = wait_until(lambda: (it := cli(*ask).json)["members"] == {"alive": 2} and it)

    kinds = {name: type(value) for name, value in status.items()}
    shape = {
        "name": str,
        "id": str,
        "cluster_id": str,
        "version": str,
        "protocol": int,
        "state": str,
        "address": str,
        "members": dict,
        "keys": int,
        "digest": str,
        "loop_lag_ms": float,
    }
    assert {name: kinds.get(name) for name in shape} == shape
    assert (status["name"], status["state"], status["address"]) == ("a", "alive", cli.a.address)
    assert int(status["digest"], 16) >= 0
    assert status["cluster_id"] in cli.a.ready


def test_digest_reflects_the_content(cli: Shell) -> None:
    """The status digest changes with a write, and is equal on two nodes once they have the same data."""

    def digest(node: str) -> str:
        return str(cli("status", "--node", node, "--json").json["digest"])

    before = digest("a")
    cli("set", "digested", "v", "--node", "a")
    assert digest("a") != before
    wait_until(lambda: digest("a") == digest("b"))


def test_status_as_text(cli: Shell) -> None:
    """`status` prints one field per line."""
    lines = cli("status", "--node", "a").out.decode().splitlines()

    assert lines[0].split() == ["name", "a"]
    assert next(line.split() for line in lines if line.startswith("address")) == ["address", cli.a.address]


def test_invite_prints_the_line_to_paste(cli: Shell) -> None:
    """`invite` prints the join command on stdout and its validity on stderr, or a JSON object."""
    line = cli("invite", "--ttl", "1m", "--node", "a")
    created = cli("invite", "--uses", "3", "--node", "a", "--json").json

    assert re.fullmatch(rb"peernode run --ticket pn1[a-z2-7]+\n", line.out)
    assert re.match(r"valid for 1 node until \d{4}-\d\d-\d\dT\S+Z; run this on the new machine:\n", line.err)
    assert created["command"] == f"peernode run --ticket {created['ticket']}"
    listed = next(
        row for row in cli("ticket", "list", "--node", "a", "--json").json if row["id"] == created["id"]
    )
    assert (listed["state"], listed["uses_left"], listed["used_by"]) == ("live", 3, [])


def test_tickets_can_be_revoked(cli: Shell) -> None:
    """`ticket create` prints only the ticket, and a revoked ticket is no longer listed."""
    ticket = cli("ticket", "create", "--node", "a").out.decode().strip()
    assert ticket.startswith("pn1")
    identity = cli("ticket", "create", "--node", "a", "--json").json["id"]

    assert cli("ticket", "revoke", identity, "--node", "a", "--json").json == {"id": identity}
    rows = cli("ticket", "list", "--node", "a").out.decode().splitlines()
    assert rows[0].split() == ["ID", "STATE", "USES", "LEFT", "USED", "EXPIRES"]
    assert identity not in "".join(rows)


def test_join_gives_more_seeds(cli: Shell) -> None:
    """`join` prints the seed addresses as they will be dialled, including the default port."""
    joined = cli("join", "127.0.0.1:1", "localhost", "--node", "a", "--json")

    assert joined.json == {"seeds": ["127.0.0.1:1", "localhost:7755"]}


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

    assert cli.b.wait() == 0
    assert cli.a.state_of("b") == "left"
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
    a = daemons("a").start()
    first = a.address
    a.terminate()

    assert a.start().address == first
