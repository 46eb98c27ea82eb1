"""An option that seems to add a value does not replace an earlier one silently."""

import click
import pytest

from peernode.cli.root import root


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("members --state dead --state=suspect", "--state"),
        ("watch --keyspace a --keyspace b x -- cmd", "--keyspace"),
        ("run --http 127.0.0.1:0 --http [::1]:0", "--http"),
        ("register --service a --service b --port 80", "--service"),
        ("register --service a --port 80 -- ./serve --port 80", None),
        ("register k --check tcp://a:1 --check tcp://a:2", None),
        ("members --json --state dead --state suspect", None),
    ],
)
def test_a_replaced_value_gets_a_warning(line, option, capsys):
    """The warning names the option. It is left out with JSON, where standard error holds only an error object."""
    name, *arguments = line.split()
    root.get_command(click.Context(root), name).make_context(name, arguments).close()
    warning = f"warning: {option} takes one value, so only the last one applies\n"
    assert capsys.readouterr().err == (warning if option else "")
