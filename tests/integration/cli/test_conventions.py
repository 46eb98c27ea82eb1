"""Tests of command-line conventions: help, exit codes, daemon selection and the output of the cluster commands."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode.cli.commands.watch_members import STATES
from peernode.cli.root import MODULES
from peernode.protocol.membership.table import MemberState

from ...e2e.harness.shell import CommandResult, Shell
from ...waiting import wait_until
from .in_process import in_process_shell


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with in_process_shell(tmp_path_factory.mktemp("home")) as shell:
        yield shell


# Help


def test_help_lists_one_command_per_line(cli: Shell) -> None:
    """Every command has its own line, with its summary in an aligned second column, within 80 columns."""
    result = cli("--help")
    lines = result.out.decode().splitlines()

    assert (result.code, result.err) == (0, "")
    assert max(map(len, lines)) < 80
    assert [line[:14].strip() for line in lines if re.match(r"  [a-z][a-z -]{9}  [A-Z]", line)] == [*MODULES]


def test_help_opens_with_examples_and_names_the_ports(cli: Shell) -> None:
    """Three commands follow the usage line, and then the ways to reach a node."""
    _, examples, about, *_ = cli("--help").out.decode().split("\n\n")

    assert [line.split()[:2] for line in examples.splitlines()] == [
        ["peernode", it] for it in ("run", "set", "get")
    ]
    assert all(word in about for word in ("Redis", "HTTP", "dashboard"))


def test_options_of_run_are_grouped(cli: Shell) -> None:
    """Every option of `run` is under the title of a subject."""
    sections = dict(re.findall(r"^(\w.*):\n((?:  .*\n)+)", cli("run", "--help").out.decode(), re.MULTILINE))

    assert "  --redis-db " in sections["Redis"] and "  --seed " in sections["Joining a cluster"]
    assert re.findall(r"--[\w-]+", sections["Other options"]) == ["--help"]


def test_no_command_shows_the_help_on_stderr(cli: Shell) -> None:
    """Without arguments, `peernode` prints its help on stderr and exits with 2."""
    bare = cli()

    assert (bare.code, bare.out) == (2, b"")
    assert bare.err == cli("--help").out.decode() + "\n" or bare.err == cli("--help").out.decode()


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


# The cluster


def test_members_as_json(cli: Shell) -> None:
    """`members --json` has the documented fields and lists the local node first."""
    ask = ("members", "--node", "b", "--json")
    members = wait_until(lambda: (it := cli(*ask).json)[-1]["state"] == "alive" and it)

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
