"""Tests of `set`, `get` and `ls` as processes: binary arguments, pipes and terminals."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S
from ..harness.daemons import environment
from ..harness.shell import CommandResult, Shell, shell_in

NOT_UTF8 = b"\xff\xfe\x00"


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with shell_in(tmp_path_factory.mktemp("home")) as shell:
        yield shell


def test_set_and_get(cli: Shell) -> None:
    """Messages go to stderr and data to stdout. In a pipe, `get` prints only the bytes of the value."""
    result = cli("set", "greeting", "hello", "--node", "a")

    assert (result.code, result.out, result.err.startswith("ok ")) == (0, b"", True)
    assert cli("get", "greeting", "--node", "a") == CommandResult(0, b"hello", "")
    assert cli("kv", "get", "greeting", "--node", "a", "-o", "raw") == CommandResult(0, b"hello", "")


def test_get_on_a_terminal_ends_its_line(cli: Shell) -> None:
    """On a terminal, `get` appends a newline, so that the shell prompt starts on its own line."""
    cli("set", "greeting", "hello", "--node", "a")

    assert cli.on_terminal("get", "greeting", "--node", "a") == b"hello\r\n"


def test_control_characters_are_escaped_on_a_terminal(cli: Shell) -> None:
    """On a terminal, unprintable bytes other than newlines and tabs are escaped.

    A pipe and `-o raw` get the exact bytes.
    """
    value = b"one\n\ttwo \x1b[2J\xff"
    cli("set", "obeyed", "-", "--node", "a", stdin=value)
    cli("cache", "put", "obeyed", "-", "--node", "a", stdin=value)

    for get in (("get",), ("cache", "get")):
        assert cli.on_terminal(*get, "obeyed", "--node", "a") == rb"one|	two \x1b[2J\xff|".replace(
            b"|", b"\r\n"
        )
        assert (
            cli.on_terminal(*get, "obeyed", "--node", "a", "-o", "raw")
            == value.replace(b"\n", b"\r\n") + b"\r\n"
        )
        assert cli(*get, "obeyed", "--node", "a").out == value


@pytest.mark.parametrize("write", [("set",), ("kv", "put"), ("cache", "put"), ("publish",)])
def test_a_value_that_is_too_large_is_not_read(cli: Shell, write: tuple[str, ...]) -> None:
    """A command stops reading endless stdin at the value size limit, and prints a one-line error."""
    with Path("/dev/zero").open("rb") as endless:
        result = subprocess.run(
            [sys.executable, "-P", "-m", "peernode", *write, "endless", "-", "--node", "a"],
            stdin=endless,
            capture_output=True,
            env=environment(cli.home),
            timeout=DEADLINE_S,
            check=False,
        )

    assert (result.returncode, result.stdout, len(result.stderr.splitlines())) == (2, b"", 1)
    assert b"the maximum size of a value" in result.stderr


def test_arbitrary_bytes_round_trip(cli: Shell) -> None:
    """Arbitrary bytes from stdin or from arguments are stored and printed unchanged."""
    cli("set", "bytes", "-", "--node", "a", stdin=NOT_UTF8 + b"\n")
    assert cli("get", "bytes", "--node", "a").out == NOT_UTF8 + b"\n"

    cli("set", b"key-\xff", b"value-\xfe", "--node", "a")
    assert cli("get", b"key-\xff", "--node", "a").out == b"value-\xfe"
    cli("del", b"key-\xff", "bytes", "--node", "a")


def test_ls_in_every_form(cli: Shell) -> None:
    """`ls` prints bare keys to a pipe and a table to a terminal, and supports JSON and JSON lines."""
    for number in (2, 1, 3):
        cli("set", f"ls/{number}", f"v{number}\x1b[2J", "--node", "a")
    table = ["KEY   VALUE", *(rf"ls/{n}  v{n}\x1b[2J" for n in (1, 2, 3))]

    assert cli("ls", "ls/", "--node", "a") == CommandResult(0, b"ls/1\nls/2\nls/3\n", "")
    assert cli("ls", "ls/", "--node", "a", "-o", "raw").out == b"ls/1\nls/2\nls/3\n"
    assert cli("ls", "ls/", "--node", "a", "-o", "table").out.decode().splitlines() == table
    assert cli.on_terminal("ls", "ls/", "--node", "a").decode().splitlines() == table
    lines = [json.loads(line) for line in cli("ls", "ls/", "--node", "a", "-o", "jsonl").out.splitlines()]
    page = cli("kv", "ls", "ls/", "--node", "a", "--json").json
    assert page == {"items": lines, "next": None}
    assert [(line["key"], line["value"]) for line in lines] == [
        (f"ls/{n}", f"v{n}\x1b[2J") for n in (1, 2, 3)
    ]
    assert {frozenset(line) for line in lines} == {frozenset({"key", "value", "version"})}


def test_ls_stops_on_a_broken_pipe(cli: Shell) -> None:
    """`ls | head -1` exits without an error message."""
    with cli.a.connect() as client:
        client.call_many([("kv.put", {"key": f"many/{n}", "value": "v" * 500}) for n in range(1000)])
    command = f"{sys.executable} -P -m peernode ls many/ -o jsonl --node a | head -1"
    result = subprocess.run(
        command, shell=True, capture_output=True, env=environment(cli.home), timeout=DEADLINE_S, check=False
    )

    assert (result.returncode, result.stdout.count(b"\n"), result.stderr) == (0, 1, b"")
