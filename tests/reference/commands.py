"""The command reference, generated from the commands' options and help texts."""

import inspect
import textwrap
from collections.abc import Iterator

import click

from peernode.cli.global_options import GLOBAL_OPTIONS
from peernode.cli.option_help import description, spelling
from peernode.cli.root import root

from .markdown import code_list, escaped, page, table

INTRODUCTION = """\
This page lists every command and option. `peernode COMMAND --help` prints the same text. Results go to standard
output, and all other messages go to standard error. The socket reference lists the [exit codes](rpc.md#errors).

A duration is a number of seconds, or has units, as in `250ms`, `5s` and `1h30m`."""


def text() -> str:
    context = click.Context(root, info_name="peernode")
    commands = list(subcommands(context))
    index = ", ".join(
        f"[`{it.info_name}`](#peernode-{it.info_name})" for it in commands if it.parent is context
    )
    blocks = [
        INTRODUCTION,
        f"Commands: {index}.",
        "## Global options",
        "These options can come before or after the command. If one is given twice, the last value applies.",
        options_table(list(GLOBAL_OPTIONS)),
        *(block for command in commands for block in section(command)),
    ]
    return page("Commands and options", "the help texts in peernode/cli/", blocks)


def subcommands(context: click.Context) -> Iterator[click.Context]:
    """Yield a context for each command below this one, depth first."""
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            assert command is not None, name
            child = click.Context(command, parent=context, info_name=name)
            yield child
            yield from subcommands(child)


def section(context: click.Context) -> Iterator[str]:
    command, path = context.command, context.command_path
    yield f"{'#' * len(path.split())} {path}"
    yield f"    {' '.join((path, *command.collect_usage_pieces(context)))}"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if paragraph.startswith("\b"):  # click's mark for a paragraph whose lines are kept
            yield textwrap.indent(paragraph.removeprefix("\b\n"), "    ")
        elif paragraph:
            yield escaped(" ".join(paragraph.split()))
    if own := [it for it in command.params if isinstance(it, click.Option) and not it.hidden]:
        yield options_table(own)
    accepted = [it.opts[-1] for it in GLOBAL_OPTIONS if it in command.params]
    if len(accepted) < len(GLOBAL_OPTIONS):
        yield f"Global options: {f'only {code_list(accepted)}' if accepted else 'none'}."


def options_table(options: list[click.Option]) -> str:
    rows = [(f"`{spelling(option)}`", escaped(description(option))) for option in options]
    return table(("Option", "Description"), rows)
