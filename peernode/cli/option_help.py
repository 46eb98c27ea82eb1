"""Describes options for `--help`, `help --json` and the command reference.

Defaults and environment variables come from the option's declaration, so a help text must not repeat them.
"""

from collections.abc import Mapping

import click

CLIENT_VARIABLES = {"node": "PEERNODE_NODE", "socket": "PEERNODE_SOCKET"}
"""The environment variables of the global options. The client library reads them, not click."""


class GlobalOption(click.Option):
    """An option that commands share. The help lists these in a separate section."""


def spelling(option: click.Option) -> str:
    """Return the option's names and the placeholder for its value, such as `-n, --limit N`."""
    names = ", ".join((*sorted(option.opts, key=len), *option.secondary_opts))
    if option.is_flag:
        return names
    if option.metavar is None and isinstance(option.type, click.Choice):
        return f"{names} {'|'.join(option.type.choices)}"
    return f"{names} {option.metavar or option.type.name.removesuffix(' range').upper()}"


def default_of(option: click.Option) -> str | None:
    """Return the declared default as a user would type it, or None if there is none."""
    value = option.default
    if option.is_flag or not isinstance(value, str | int | float) or value == "":
        return None
    if isinstance(value, str):
        return value
    unit = {"duration": "ms", "percent": "%"}.get(option.type.name, "")
    return f"{value}{unit}"


def variable_of(option: click.Option) -> str | None:
    """Return the environment variable that applies when the option is not given."""
    if isinstance(option, GlobalOption):
        return CLIENT_VARIABLES.get(str(option.name))
    return option.envvar if isinstance(option.envvar, str) else None


def description(option: click.Option) -> str:
    """Return the option's help text, followed by the facts in its declaration."""
    sentences = [option.help or ""]
    if option.required:
        sentences.append("Required.")
    if option.multiple:
        sentences.append("Can be repeated.")
    if default := default_of(option):
        sentences.append(f"Default: {default}.")
    if variable := variable_of(option):
        sentences.append(f"Environment variable: {variable}.")
    return " ".join(sentences)


def in_sections(options: list[click.Option], sections: Mapping[str, str]) -> dict[str, list[click.Option]]:
    """Group options by title. `sections` has the names of each title's options, and the others come last."""
    named = {option.opts[-1]: option for option in options}
    grouped = {title: [named.pop(name) for name in names.split()] for title, names in sections.items()}
    return grouped | {"Other options" if sections else "Options": list(named.values())}


def write_options(formatter: click.HelpFormatter, title: str, options: list[click.Option]) -> None:
    with formatter.section(title):
        formatter.write_dl([(spelling(option), description(option)) for option in options], col_max=22)
