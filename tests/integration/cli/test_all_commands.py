"""Checks the output and exit code of every command, for each output format and outcome."""

import io
import json
import re
import sys
from collections import ChainMap
from pathlib import Path
from typing import NamedTuple

import pytest

from peernode.cli.output import FORMATS
from peernode.cli.root import run

from ...e2e.harness.clusters import Cluster
from .command_cases import CASES, PRINT_ON_FAILURE, STREAMS, Placeholders

PAGE = (Path(__file__).parents[3] / "docs/reference/rpc.md").read_text()
EXITS = {code: int(number) for code, number in re.findall(r"^\| `(\w+)` \| (\d) \|", PAGE, re.MULTILINE)}
DUMMY_PLACEHOLDERS = {"asked": "x", "answered": "x", "staying": "n1"}
"""Placeholder values for calls without a daemon, which need no real requester or responder."""
EXPECTED_EXITS = {"not found": 3, "no daemon": 4}


class CommandResult(NamedTuple):
    """The exit code, stdout and stderr of a command."""

    code: int
    out: str
    err: str


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "formats", [FORMATS[:1], pytest.param(FORMATS[1:], marks=pytest.mark.slow)], ids="-".join
)
def test_every_command_exits_as_documented(
    formats: tuple[str, ...],
    cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """Every command prints valid output or one error, with the documented exit code and no traceback."""
    placeholders = Placeholders(cluster, tmp_path, len(formats))
    problems = []
    for command, case in CASES.items():
        for outcome, line in case.lines(command).items():
            named = ChainMap(DUMMY_PLACEHOLDERS, placeholders) if outcome == "no daemon" else placeholders
            for form in formats:
                words = f"-o {form} {line}".format_map(named).split()
                monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(case.stdin.encode())))
                capfd.readouterr()
                result = CommandResult(run(words), *capfd.readouterr())
                if problem := find_problem(command, outcome, form, result):
                    problems.append(f"peernode {' '.join(words)[:80]}: {outcome}: {problem}: {result}")
    assert not problems, "\n" + "\n".join(problems)


def find_problem(command: str, outcome: str, form: str, result: CommandResult) -> str:
    """Describe how a command's result deviates from the expected outcome, or return an empty string."""
    is_json = form in ("json", "jsonl")
    if "Traceback" in result.err:
        return "a traceback"
    try:
        documents = [json.loads(line) for line in result.out.splitlines()] if is_json else []
        if form == "json" and result.out and len(documents) != 1 and command not in STREAMS:
            return "not one document"
        if outcome == "ok":
            return "" if result.code == 0 and "error" not in result.err else "no success"
        if EXPECTED_EXITS.get(outcome, result.code) != result.code or result.code in (0, 130):
            return "another exit code than meant"
        if command in PRINT_ON_FAILURE and (result.out or not is_json):
            return ""
        *before, last = result.err.splitlines()
        if result.out or (before and command not in STREAMS and is_json):
            return "more than an error"
        if is_json and command != "init" and EXITS[json.loads(last)["error"]["code"]] != result.code:
            return "another exit code than documented"
        return "" if is_json or "error: " in result.err else "no error"
    except (ValueError, KeyError) as error:
        return repr(error)


def test_no_command_is_left_out(capfd: pytest.CaptureFixture[str]) -> None:
    """Every command has an entry in the table in command_cases.py."""
    run(["help", "--json"])
    assert {each["name"] for each in json.loads(capfd.readouterr().out)["commands"]} == CASES.keys()
