"""The help describes every command and option, including defaults and environment variables."""

import json

import click
import pytest

from peernode.cli.option_help import default_of, description, variable_of
from peernode.cli.root import MODULES, run

from .command_list import ALL


@pytest.mark.parametrize("context", ALL, ids=lambda context: context.command_path)
def test_every_option_has_help(context: click.Context) -> None:
    """Each option has a help text that is shown, and that does not repeat its default or environment variable."""
    shown = "".join(context.get_help().split())
    assert context.command.help
    for option in context.command.params:
        if isinstance(option, click.Option):
            assert option.help, option.opts
            assert "".join(description(option).split()) in shown, option.opts
            assert default_of(option) is None or "default:" not in option.help.lower(), option.opts
            assert (variable := variable_of(option)) is None or variable not in option.help, option.opts


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("lock", "Default: 10s, plus twice the outage"),
        ("logs", "Default: 50."),
        ("watch", "Default: 200ms."),
        ("cluster cut", "Default: 100%."),
        ("get", "Environment variable: PEERNODE_NODE."),
        ("run", "Can be repeated. Environment variable: PEERNODE_SEED."),
        ("tunnel", "Required. Environment variable: PEERNODE_TICKET."),
    ],
)
def test_help_shows_declared_facts(command: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Defaults have their units, and the JSON help has the same facts as the text."""
    assert run([*command.split(), "--help"]) == 0
    assert expected in " ".join(capsys.readouterr().out.split())
    assert run(["help", *command.split(), "--json"]) == 0
    (described,) = json.loads(capsys.readouterr().out)["commands"]
    assert any(expected in parameter.get("about", "") for parameter in described["parameters"])


def test_command_summaries_are_not_truncated() -> None:
    """A group wraps a long summary instead of ending it with an ellipsis."""
    for context in ALL:
        assert "...\n" not in context.get_help().partition("\nCommands:")[2], context.command_path


@pytest.mark.parametrize("command", sorted(MODULES))
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """`COMMAND --help` exits with 0, prints nothing on stderr, and needs no daemon."""
    code = run([command, "--help"])

    shown = capsys.readouterr()
    assert (code, shown.err) == (0, "")
    assert shown.out.startswith(f"Usage: peernode {command} ")
