"""An option has the same effect in every position on the command line. All commands are checked."""

import json
from itertools import combinations
from typing import Any, NamedTuple

import click
import pytest

from peernode.cli.root import root, run

from .command_list import ALL

SAMPLE_VALUES = ("1s", "2s", "1", "2", "one", "two", "k=1", "k=2")
"""Candidate parameter values. Every parameter type except flags and choices accepts at least two."""


class Invocation(NamedTuple):
    """The exit code of a command line, and the parameters passed to the command, or None if it did not run."""

    code: int
    params: dict[str, Any] | None


class CommandLine:
    """A minimal valid command line for one command: its path and its required arguments."""

    def __init__(self, at: click.Context) -> None:
        self.command, self.path = at.command, tuple(at.command_path.split()[1:])
        self.required_arguments = [
            word for param in at.command.params if param.required for word in sample_arguments(param)[0]
        ]

    def call(self, *options: tuple[int, list[str]]) -> Invocation:
        """Run the command with a stub callback, inserting each option at its position.

        Position 0 is before the command's path, and `self.positions[-1]` is after all arguments.
        """
        words: list[list[str]] = [[word] for word in self.path]
        words += [self.required_arguments, []]
        for position, option in sorted(options, key=lambda one: one[0], reverse=True):
            words.insert(position, option)
        seen: list[dict[str, Any]] = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.command, "callback", lambda **params: seen.append(params))
            code = run([word for each in words for word in each])
        return Invocation(code, seen[0] if seen else None)

    @property
    def positions(self) -> range:
        return range(len(self.path) + 2)


def sample_arguments(param: click.Parameter) -> list[list[str]]:
    """Return up to two argument lists that set `param` to different valid values."""
    name = [param.opts[-1]] if isinstance(param, click.Option) else []
    if isinstance(param, click.Option) and param.is_flag:
        return [name]
    words = param.type.choices if isinstance(param.type, click.Choice) else SAMPLE_VALUES
    return [[*name, word] for word in words if is_valid_value(param, word)][:2]


def is_valid_value(param: click.Parameter, word: str) -> bool:
    try:
        value = param.type.convert(word, param, None)
        if param.callback is not None:
            param.callback(click.Context(root), param, (value,) if param.nargs == -1 else value)
    except click.BadParameter:
        return False
    return True


GROUPS = [at for at in ALL if isinstance(at.command, click.Group)]
COMMANDS = [at for at in ALL if at not in GROUPS or getattr(at.command, "invoke_without_command", False)]
by_path = pytest.mark.parametrize("at", COMMANDS, ids=lambda at: at.command_path)


@pytest.mark.long
@by_path
def test_global_option_works_in_every_position(at: click.Context) -> None:
    """A global option has the same result before the group, before the subcommand, and after it."""
    line = CommandLine(at)
    bare = line.call()
    assert (bare.code, bare.params is None) == (0, False)
    for param in root.params:
        option = sample_arguments(param)[0]
        if option == ["--version"]:  # only the root command has this option
            continue
        after = line.call((line.positions[-1], option))

        assert [line.call((position, option)) for position in line.positions] == [after] * len(
            line.positions
        ), option
        is_accepted = option[0] in [name for own in at.command.params for name in own.opts]
        assert (after.code, after != bare) == (0 if is_accepted else 2, True), option


@pytest.mark.long
@by_path
def test_last_value_of_a_repeated_option_wins(at: click.Context) -> None:
    """The last value of a repeated option wins in any position, so a shell alias can be overridden."""
    line = CommandLine(at)
    for param in root.params:
        first, last = (sample_arguments(param) * 2)[:2]
        expected = line.call((line.positions[-1], last))
        if first == last or expected.code:
            continue
        for before, after in combinations(line.positions, 2):
            assert line.call((before, first), (after, last)) == expected, (first, before, last, after)
        assert line.call((line.positions[-1], [*first, *last])) == expected


@pytest.mark.long
@by_path
def test_json_and_output_are_one_option(at: click.Context) -> None:
    """`--json` is short for `-o json`. If both `--json` and `-o` are given, the last one wins."""
    line = CommandLine(at)
    as_json, raw = ["--json"], ["-o", "raw"]
    for before, after in combinations(line.positions, 2):
        assert line.call((before, as_json), (after, raw)) == line.call((0, raw))
        assert line.call((before, raw), (after, as_json)) == line.call((0, as_json))
    for both, last in (([*as_json, *raw], raw), ([*raw, *as_json], as_json)):
        assert line.call((0, both)) == line.call((line.positions[-1], both)) == line.call((0, last))


def test_k_is_short_for_keyspace() -> None:
    """Every command that takes `--keyspace` also takes `-k`, which has no other meaning."""
    spellings = {
        (at.command_path, *param.opts)
        for at in ALL
        for param in at.command.params
        if {"-k", "--keyspace"} & {*param.opts}
    }
    assert ("peernode get", "-k", "--keyspace") in spellings
    assert [spelling for spelling in spellings if spelling[1:] != ("-k", "--keyspace")] == []


@by_path
def test_json_flag_in_any_position_formats_errors(
    at: click.Context, capsys: pytest.CaptureFixture[str]
) -> None:
    """With `--json` in any position, even a usage error is printed as JSON."""
    line = CommandLine(at)
    for position in line.positions:
        assert line.call((position, ["--json"]), (line.positions[-1], ["--nosuch"])) == Invocation(2, None)
        assert json.loads(capsys.readouterr().err)["error"]["code"] == "invalid"


@pytest.mark.parametrize("group", GROUPS[1:], ids=lambda at: at.command_path)
def test_group_option_is_never_silently_ignored(
    group: click.Context, capsys: pytest.CaptureFixture[str]
) -> None:
    """A group's option is passed on to the subcommand, or rejected with an error that says where it is valid."""
    ours = [param for param in group.command.params if param not in root.params]
    for at in (at for at in COMMANDS if at.parent is not None and at.parent.command is group.command):
        line = CommandLine(at)
        for param in ours:
            option = sample_arguments(param)[0]
            between = line.call((len(line.path) - 1, option))
            stderr = capsys.readouterr().err
            if between.code == 0:
                assert between == line.call((line.positions[-1], option)) != line.call()
            else:
                where = f"`{at.command_path}` does not accept {option[0]}; only `{group.command_path}` does"
                assert (between, stderr.splitlines()[0]) == (Invocation(2, None), f"error: {where}")
