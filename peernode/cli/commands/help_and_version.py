"""The `help`, `version` and `completion` commands. `help --json` describes all commands in machine-readable form."""

from typing import Any

import click
lazy from click.shell_completion import get_completion_class

from ...version import VERSION
from ..global_options import Context, client_command
from ..option_help import description


@client_command("help")
@click.argument("words", nargs=-1, metavar="[COMMAND...]")
@click.pass_context
def show_help(called: click.Context, context: Context, words: tuple[str, ...]) -> None:
    """Show help for a command.

    With --json, describe the command and all its subcommands, including their arguments and options.

    \b
    peernode help cluster cut
    peernode help --json
    """
    assert called.parent is not None
    target = called.parent
    for word in words:
        if not isinstance(target.command, click.Group):
            raise click.UsageError(f"`{target.command_path}` has no subcommands", called)
        name, subcommand, _ = target.command.resolve_command(target, [word])
        assert subcommand is not None
        target = click.Context(subcommand, target, name)
    if context.output.is_json:
        context.output.document({"version": VERSION, "commands": describe_commands(target)})
    else:
        print(target.get_help())


def describe_commands(context: click.Context) -> list[dict[str, Any]]:
    """Describe a command and all its subcommands as JSON, omitting groups that do nothing themselves."""
    command = context.command
    subcommands = command.list_commands(context) if isinstance(command, click.Group) else []
    descriptions = []
    if not subcommands or (isinstance(command, click.Group) and command.invoke_without_command):
        summary = (command.help or "").partition("\n\n")[0].replace("\n", " ").strip()
        parameters = [describe_parameter(each) for each in command.params]
        name = context.command_path.partition(" ")[2]
        descriptions.append({"name": name, "about": summary, "parameters": parameters})
    for word in subcommands:
        subcommand = command.get_command(context, word) if isinstance(command, click.Group) else None
        assert subcommand is not None
        descriptions += describe_commands(click.Context(subcommand, context, word))
    return descriptions


def describe_parameter(param: click.Parameter) -> dict[str, Any]:
    """Describe a click parameter as JSON.

    Only options have the fields `options` and `value`. `value` is the placeholder shown in the help, or null for a
    flag.
    """
    fields: dict[str, Any] = {
        "name": param.name,
        "required": param.required,
        "many": param.multiple or param.nargs < 0,
    }
    if isinstance(param, click.Option):
        fields["options"] = [*param.opts, *param.secondary_opts]
        fields["value"] = None if param.is_flag else param.metavar or param.type.name
        fields["about"] = description(param)
    if isinstance(param.type, click.Choice):
        fields["choices"] = list(param.type.choices)
    return fields


@client_command("version")
def version(context: Context) -> None:
    """Show the version of peernode."""
    context.output.answer({"version": VERSION}, f"peernode {VERSION}")


@client_command("completion")
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
def completion(context: Context, shell: str) -> None:
    """Print a shell completion script.

    The script completes commands, options, nodes, keyspaces and keys. To enable it, add one of these lines:

    \b
    eval "$(peernode completion bash)"    # ~/.bashrc
    eval "$(peernode completion zsh)"     # ~/.zshrc, after compinit
    peernode completion fish | source     # ~/.config/fish/config.fish
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    script = completion_class(
        click.get_current_context().find_root().command, {}, "peernode", "_PEERNODE_COMPLETE"
    ).source()
    context.output.answer({"shell": shell, "script": script}, script)


COMMANDS = {"help": show_help, "version": version, "completion": completion}
