"""Reads the options of `peernode run` from environment variables.

Variable names are derived from option names, so a new option needs no declaration here. The command line overrides
the environment, and the environment overrides the configuration file.
"""

import os
import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any
lazy from difflib import get_close_matches

import click
from click.core import ParameterSource

from ...text.file_names import read_variable
from ..aliases import suggest_option
from ..global_options import GLOBAL_OPTIONS, JSON, OUTPUT, InheritingCommand, parent_options

PREFIX = "PEERNODE_"
RENAMED = {"--socket": "PEERNODE_RUN_SOCKET"}
"""Options whose derived variable name already has a meaning for clients."""
OTHER_VARIABLES = ("HOME", "NODE", "SOCKET", "PASSWORD_FILE", "PYTHON", "FAULTS", "FENCE", "LOCK", "MARKS")
"""Variables that peernode reads or sets, but that are not options of `run`, without the prefix."""
SERVICE_LINK = re.compile(r"\w+_(SERVICE_HOST=|SERVICE_PORT|PORT_\d+_|PORT=(tcp|udp|sctp)://)")
"""Matches the NAME=VALUE entries that Kubernetes adds for each Service, such as one named `peernode-http`."""
TYPO_SIMILARITY = 0.8
"""How similar an unknown variable name must be to a known one, from 0 to 1, to be reported as a typo."""
BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


class EnvironmentCommand(InheritingCommand):
    """A command in which every option has an environment variable."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.params = [
            parameter if parameter in GLOBAL_OPTIONS else EnvironmentOption(parameter)
            for parameter in self.params
        ]

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        rest = super().parse_args(context, args)
        # The global options are shared with the client commands, which must not read these variables.
        if context.params.get("output") is None:
            for option in (OUTPUT, JSON):
                value, _ = EnvironmentOption(option, expose_value=False).handle_parse_result(context, {}, [])
                if value is True or isinstance(value, str):
                    context.params["output"] = "json" if option is JSON else value
        return rest


class EnvironmentOption(click.Option):
    """A copy of a declared option that falls back to its `PEERNODE_*` variable."""

    def __init__(self, declared: click.Parameter, **changes: object) -> None:
        vars(self).update(vars(declared), **changes)
        self.envvar = self.variable = variable_name(self.opts[-1])

    def resolve_envvar_value(self, context: click.Context) -> str | None:
        # An option before the command, as in `peernode --cluster a run`, reaches click as a mere default.
        return None if self.opts[-1] in parent_options(context) else read_variable(self.variable)

    def value_from_envvar(self, context: click.Context) -> Any:
        text = self.resolve_envvar_value(context)
        if text is None or context.resilient_parsing:
            return None
        boolean = BOOLEANS.get(text.lower())
        if self.is_flag:
            if boolean is None:
                raise click.BadParameter(f"{text!r}: expected true or false")
            return boolean
        if boolean is not None and isinstance(self.flag_value, str):  # the option's value is optional
            return boolean and self.flag_value
        if self.multiple:
            return split_values(text)
        # Unlike Path.expanduser, this leaves the name of an unknown user in place, as a shell does.
        return os.path.expanduser(text) if isinstance(self.type, click.Path) else text  # noqa: PTH111

    def type_cast_value(self, context: click.Context, value: object) -> object:
        is_turned_off = value is False and not self.is_flag
        return None if is_turned_off else super().type_cast_value(context, value)

    def handle_parse_result(
        self, context: click.Context, opts: Mapping[str, object], args: list[str]
    ) -> tuple[object, list[str]]:
        try:
            return super().handle_parse_result(context, opts, args)
        except click.BadParameter as error:
            if self.name not in opts and self.resolve_envvar_value(context):
                error.param_hint = f"{self.variable} ({self.opts[-1]})"
            raise


def variable_name(option: str) -> str:
    """Return the variable of an option: `PEERNODE_DATA_DIR` for `--data-dir`."""
    return RENAMED.get(option, PREFIX + option.removeprefix("--").replace("-", "_").upper())


def split_values(text: str) -> list[str]:
    """Split a list at commas and whitespace, except inside quotes. Raises BadParameter."""
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace += ","
    lexer.whitespace_split = True
    lexer.commenters = ""
    lexer.escape = ""
    try:
        return list(lexer)
    except ValueError:
        raise click.BadParameter('a quote is not closed; write such a value as owner="O\'Neil"') from None


def variables_in_use(context: click.Context) -> dict[str, str]:
    """Map each parameter whose value came from the environment to the name of its variable."""
    return {
        str(option.name): variable_name(option.opts[-1])
        for option in context.command.params
        if context.get_parameter_source(str(option.name)) is ParameterSource.ENVIRONMENT
    }


def typo_warnings(command: click.Command) -> Iterator[str]:
    """Yield a warning for each unknown variable that resembles a known one. Values may be secret, and are omitted."""
    options = {
        parameter.opts[-1]: variable_name(parameter.opts[-1]).removeprefix(PREFIX)
        for parameter in command.params
    }
    known = [*options.values(), *OTHER_VARIABLES]
    for name, value in sorted(os.environ.items()):
        if not name.upper().startswith(PREFIX) or name.removeprefix(PREFIX) in known:
            continue
        if not value or SERVICE_LINK.match(f"{name}={value}"):
            continue
        word = name[len(PREFIX) :].upper().replace("-", "_")
        spellings = {*options, *(f"--{name.lower()}" for name in OTHER_VARIABLES)}
        option = suggest_option(f"--{word.lower().replace('_', '-')}", sorted(spellings))
        matches = [PREFIX + match for match in get_close_matches(word, known, 1, TYPO_SIMILARITY)]
        if option is not None and option.startswith("--"):
            matches.append(variable_name(option.split()[0]))
        if matches:
            yield f"warning: the environment variable {name} is unknown and ignored; did you mean {matches[0]}?"
