"""Commands and options that new users guess either work as aliases or fail with a suggestion."""

import json

import click
import pytest

from peernode.cli.aliases import ALIASES, COMMAND_SUGGESTIONS
from peernode.cli.global_options import NODE
from peernode.cli.root import run

from .command_list import ALL

ALIAS_CASES = [
    (group, name, word)
    for group, names in ALIASES.items()
    for name, also in names.items()
    for word in also.split()
]


def path(at: click.Context) -> str:
    return at.command_path.partition(" ")[2]


def commands(at: click.Context) -> list[str]:
    return at.command.list_commands(at) if isinstance(at.command, click.Group) else []


@pytest.mark.long
@pytest.mark.parametrize(("group", "name", "word"), ALIAS_CASES, ids=lambda part: part or "peernode")
def test_alias_resolves_to_its_command(
    group: str, name: str, word: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """An alias shows its command's help, which names the alias. No command listing contains the alias."""
    assert run([*group.split(), word, "--help"]) == 0
    output = capsys.readouterr().out
    assert run(["help", *group.split(), word]) == 0
    assert capsys.readouterr().out == output
    assert output.startswith(f"Usage: {' '.join(['peernode', *group.split(), name])} ")
    assert word in output.partition("Aliases: ")[2].replace(",", "").split()
    assert word not in [command for at in ALL if path(at) == group for command in commands(at)]


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("start", "run"),
        ("up", "cluster up"),
        ("ping", "health"),
        ("quit", "leave"),
        ("import", "kv import"),
        ("heal", "cluster heal"),
        ("create", "keyspace create or ticket create or secret create"),
        ("members list", "members"),
        ("statsu", "status"),
        ("kv exprot", "export"),
        ("demon", "demo"),
        ("frobnicate", ""),
        ("secrets", "secret"),
        ("session", ""),
        ("gte", "get"),
        ("publsh", "publish"),
        ("keyspaces", "keyspace"),
        ("subsc", "subscribe"),
        ("invit", "invite"),
        ("helpp", "help"),
    ],
)
def test_unknown_command_gets_a_suggestion(
    words: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """An unknown command exits with 2, and suggests a command only if there is a plausible one."""
    assert run([*words.split(), "--json"]) == 2
    guess = f". Did you mean {meant}?" if meant else ""
    output = json.loads(capsys.readouterr().err)["error"]["message"]
    assert output == f"unknown command {words.split()[-1]!r}{guess}"


def test_suggested_commands_exist() -> None:
    """Every suggested command exists, and no suggestion is defined for a valid command or alias."""
    for group, meant in COMMAND_SUGGESTIONS.items():
        at = next(at for at in ALL if path(at) == group)
        for command, words in meant.items():
            first = command.split()[0]
            assert first in commands(ALL[0])
            assert not {*words.split()} & {*commands(at), *" ".join(ALIASES.get(group, {}).values()).split()}


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("run --join h:1", "--seed"),
        ("run --peers h:1", "--seed"),
        ("run --port 7755", "--listen"),
        ("run --host h", "--listen"),
        ("run --verbose", "--log-level debug"),
        ("run -v", "--log-level debug"),
        ("run -n a", "--name"),
        ("--join h:1", "peernode run --seed"),
        ("-v", "--version"),
        ("get k -v", "--json"),
        ("get k -f json", "-o json"),
        ("get k --format json", "-o json"),
        ("get k --host a", "--node"),
        ("get k --seed h:1", "peernode run --seed"),
        ("ls -n 5", "--limit"),
        ("status -n a", "--node"),
        ("set k v --if-absnt", "--if-absent"),
        ("set k v --nx", "--if-absent"),
        ("get k --debug", "peernode run --log-level debug"),
        ("get k --frobnicate", ""),
    ],
)
def test_unknown_option_gets_a_suggestion(line: str, meant: str, capsys: pytest.CaptureFixture[str]) -> None:
    """An unknown option exits with 2, and suggests the equivalent option if there is one."""
    assert run([*line.split(), "--json"]) == 2
    hint = json.loads(capsys.readouterr().err)["error"]["hint"]
    assert hint.partition("?")[0] == f"did you mean {meant}" if meant else hint.startswith("see: ")


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("set greeting hello world", "quote an argument that contains spaces; see: peernode set --help"),
        ("stop b", "did you mean --node b? see: peernode leave --help"),
        ("set degrees -5 --if-absnt", "did you mean --if-absent? see: peernode set --help"),
    ],
)
def test_extra_argument_gets_a_hint(line: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The hint for an extra argument recognizes an unquoted value, a node name and a mistyped option."""
    assert run([*line.split(), "--json"]) == 2
    assert json.loads(capsys.readouterr().err)["error"]["hint"] == hint


def test_missing_value_hint_mentions_stdin(capsys: pytest.CaptureFixture[str]) -> None:
    """`set KEY < FILE` fails, as VALUE may have been forgotten. The hint explains how to read from stdin."""
    assert run(["set", "k"]) == 2
    assert "hint: a VALUE of - is read from standard input" in capsys.readouterr().err


@pytest.mark.parametrize("at", ALL[1:], ids=path)
def test_every_help_lists_global_options(at: click.Context, capsys: pytest.CaptureFixture[str]) -> None:
    """Each command's help has a section with the global options that the command accepts."""
    assert run([*path(at).split(), "--help"]) == 0

    section = capsys.readouterr().out.partition("Global options")[2]
    assert ("--node " in section, "--json " in section) == (NODE in at.command.params, True)
    assert max(map(len, section.splitlines())) < 80
