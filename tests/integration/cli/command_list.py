"""All commands of the command line."""

from collections.abc import Iterator

import click

from peernode.cli.root import root


def contexts(at: click.Context) -> Iterator[click.Context]:
    """Yield the click contexts of a command and of all its subcommands, recursively."""
    yield at
    if isinstance(at.command, click.Group):
        for name in at.command.list_commands(at):
            command = at.command.get_command(at, name)
            assert command is not None
            yield from contexts(click.Context(command, at, name))


ALL = list(contexts(root.make_context("peernode", [], resilient_parsing=True)))
