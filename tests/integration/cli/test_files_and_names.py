"""Tests of user input against a real daemon: Unicode forms, pasted text, foreign exports and keyspaces."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ...e2e.harness.daemons import Daemons, daemons_in, environment
from .in_process import run_command

pytestmark = pytest.mark.slow

DECOMPOSED, COMPOSED = "cafe\u0301", "caf\u00e9"


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """A single daemon named `a`."""
    with daemons_in(tmp_path_factory.mktemp("names")) as daemons:
        daemons("a").start("--tag", f"{DECOMPOSED}=1")
        yield daemons


def output_of(daemons: Daemons, *arguments: str, code: int = 0) -> str:
    result = run_command(daemons, *arguments)
    assert result.returncode == code, result.stderr
    return result.stdout + result.stderr


def test_names_are_the_same_in_each_unicode_form(home: Daemons) -> None:
    """Keyspace and tag names in decomposed Unicode, as typed on macOS, match their composed forms."""
    output_of(home, "set", "k", "v", "--keyspace", DECOMPOSED)

    assert output_of(home, "get", "k", "--keyspace", COMPOSED) == "v"
    assert "never created" in output_of(home, "keyspace", "ls")
    assert [row["name"] for row in json.loads(output_of(home, "keyspace", "ls", "--json"))] == [COMPOSED]
    assert len(json.loads(output_of(home, "members", "--tag", f"{COMPOSED}=1", "--json"))) == 1


def test_keys_are_not_unicode_normalized(home: Daemons) -> None:
    """Keys that look alike are distinct. The error for a missing key shows how to get its lookalike."""
    output_of(home, "set", f"{DECOMPOSED}/it's", "v")
    output = output_of(home, "get", f"{COMPOSED}/it's", code=3)
    pasted = output.rpartition("peernode get ")[2].strip()
    found = subprocess.run(
        ["bash", "-c", f'"$0" -P -m peernode get {pasted}', sys.executable],
        capture_output=True,
        env=environment(home.home),
        check=False,
    )

    assert found.stdout == b"v"
    output_of(home, "set", "plain", "v")
    assert "peernode get $'plain'" in output_of(home, "get", "plain\r", code=3)


def test_a_version_may_be_pasted_with_its_line(home: Daemons) -> None:
    """--if-version accepts the whole line that `set` printed, or a quoted, upper-case version."""
    line = output_of(home, "set", "versioned", "1")
    line = output_of(home, "set", "versioned", "2", "--if-version", line)
    output_of(home, "set", "versioned", "3", "--if-version", f"“{line.split()[1].upper()}”")
    output_of(home, "del", "versioned", "--if-version", "ok 1-a-1", "--node", " A ", code=6)


def test_one_argument_may_contain_several_seeds(home: Daemons) -> None:
    """`join` accepts seeds with commas, spaces and URL schemes.

    A port without its colon, or a ticket in place of a seed, gets a specific error.
    """
    output = output_of(home, "join", "tcp://127.0.0.1:1, 127.0.0.1:2", "LOCALHOST:3/")
    assert "connecting to 127.0.0.1:1, 127.0.0.1:2, localhost:3;" in output
    assert "with a colon, as in 10.0.0.5:7755" in output_of(home, "join", "10.0.0.5 7755", code=2)
    assert "pass it with --ticket" in output_of(home, "join", "pn1" + "a" * 100, code=2)


def test_an_export_of_another_tool_is_shown_and_imported(home: Daemons, tmp_path: Path) -> None:
    """A dry run shows a Consul export's format, key count and first keys. It can be imported from a pipe."""
    export = '[\n\t{"key": "app/host", "flags": 0, "value": "aA=="}\n]\n'
    (tmp_path / "kv.json").write_text(export)
    shown = output_of(home, "kv", "import", str(tmp_path / "kv.json"), "--dry-run")
    output_of(home, "get", "app/host", code=3)
    piped = subprocess.run(
        [sys.executable, "-P", "-m", "peernode", "kv", "import", "-", "--json"],
        input=export.encode(),
        capture_output=True,
        env=environment(home.home),
        check=False,
    )

    assert shown.startswith("reading the input as a Consul export\nkeys: app/host\ndry run: imported 1 key,")
    assert (json.loads(piped.stdout)["format"], output_of(home, "get", "app/host")) == ("consul", "h")


def test_export_lists_omitted_keyspaces(home: Daemons, tmp_path: Path) -> None:
    """`kv export` lists the non-empty keyspaces that it omits.

    With --all-keyspaces it includes them, and an import restores each key to its keyspace.
    """
    output_of(home, "set", "k", "in default")
    output_of(home, "set", "k", "in shop", "--keyspace", "shop")
    output_of(home, "keyspace", "create", "empty")
    usual, whole = str(tmp_path / "USUAL.JSONL"), str(tmp_path / "whole.jsonl")
    output = output_of(home, "kv", "export", usual)
    output_of(home, "kv", "export", whole, "--all-keyspaces")
    for keyspace in ("default", "shop"):
        output_of(home, "set", "k", "changed", "--keyspace", keyspace)
    output_of(home, "kv", "import", whole)

    left_out = next(line for line in output.splitlines() if "--all-keyspaces" in line)
    assert "shop" in left_out and "empty" not in left_out
    assert '"keyspace"' not in Path(usual).read_text()
    assert [output_of(home, "get", "k", "--keyspace", name) for name in ("default", "shop")] == [
        "in default",
        "in shop",
    ]
    assert "--all-keyspaces" not in output_of(home, "kv", "export", "-", "--keyspace", "shop")
