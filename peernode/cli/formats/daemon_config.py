"""Reads the file of `run --config`: TOML whose keys are option names. Error messages include the line number.

Settings become the defaults of the options, so the command line and environment variables take precedence.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from ..aliases import suggest_option
from .text_decoding import TextInput

CHARS_MAX = 64 << 10
SETTINGS_LINES_MAX = 500
"""The maximum number of lines in a configuration file, not counting comments and blank lines.

tomllib reports no positions, so line numbers are found by parsing every prefix of the file, which takes quadratic
time.
"""
LOCATIONS_KEY = "peernode.places"
SETTING_ALIASES = {"seeds": "seed", "tags": "tag", "http-hosts": "http-host", "redis-dbs": "redis-db"}
COMMAND_LINE_ONLY = ("--config", "--output", "--json", "--help")
ERROR_POSITION = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")


class ConfigFileError(click.UsageError):
    def __init__(self, location: str, reason: str, context: click.Context) -> None:
        super().__init__(f"{location}: {reason}", context)


def load(context: click.Context, _: click.Parameter, path: Path | None) -> None:
    """Load the --config file into the command's defaults. A click callback; raises UsageError."""
    if path is None or context.resilient_parsing:
        return
    options = {
        name: parameter
        for parameter in context.command.params
        for name in parameter.opts
        if name not in COMMAND_LINE_ONLY
    }
    defaults: dict[str, object] = {}
    locations = context.meta[LOCATIONS_KEY] = {}
    for name, value, line in parse_settings(read(path, context), path, context):
        location, dashed = f"{path}, line {line}", name.replace("_", "-")
        option = options.get(f"--{SETTING_ALIASES.get(dashed, dashed)}")
        if not isinstance(option, click.Option):
            raise ConfigFileError(
                location,
                f"there is no setting {name!r}{unknown_setting_hint(dashed, value, options)}",
                context,
            )
        if option.name in locations:
            raise ConfigFileError(location, f"{name} is already set in {locations[option.name]}", context)
        locations[option.name] = location
        try:
            defaults[str(option.name)] = to_option_value(option, value, path.absolute().parent, context)
        except click.BadParameter as error:
            raise ConfigFileError(location, f"{name}: {error.message}", context) from None
    configured = {name: value for name, value in defaults.items() if value is not None}
    context.default_map = {**configured, **(context.default_map or {})}


def setting_locations(context: click.Context) -> dict[str, str]:
    """Map each parameter whose value came from the configuration file to its file name and line."""
    locations = context.meta.get(LOCATIONS_KEY, {}).items()
    return {
        name: location
        for name, location in locations
        if context.get_parameter_source(name) is ParameterSource.DEFAULT_MAP
    }


def read(path: Path, context: click.Context) -> str:
    try:
        with path.open("rb") as file:
            text = TextInput(file).text_stream().read(CHARS_MAX + 1)
    except (OSError, UnicodeError) as error:
        raise ConfigFileError(
            str(path), getattr(error, "strerror", None) or "not a text file", context
        ) from None
    if len(text) > CHARS_MAX:
        raise ConfigFileError(
            str(path),
            f"the file has more than {CHARS_MAX >> 10} KiB, the limit for a configuration file",
            context,
        )
    return re.sub(r"\r\n?", "\n", text)


def parse_settings(text: str, path: Path, context: click.Context) -> Iterator[tuple[str, Any, int]]:
    """Parse TOML into (name, value, first line number) for each top-level setting."""
    import tomllib  # only `run --config` needs it

    lines = text.split("\n")
    numbers = [
        position
        for position, line in enumerate(lines, 1)
        if line.strip() and not line.lstrip().startswith("#")
    ]
    if len(numbers) > SETTINGS_LINES_MAX:
        raise ConfigFileError(
            f"{path}, line {numbers[SETTINGS_LINES_MAX]}",
            "too many settings in the configuration file",
            context,
        )
    try:
        settings = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        position = ERROR_POSITION.search(str(error))
        line = position[1] if position and position[1] else max(numbers, default=1)
        reason = f'invalid TOML: {ERROR_POSITION.sub("", str(error))}; expected lines such as name = "text"'
        raise ConfigFileError(f"{path}, line {line}", reason, context) from None
    start_lines: dict[str, int] = {}
    first = None
    for number in numbers:
        first = first or number
        try:
            so_far = tomllib.loads("\n".join(lines[:number]))
        except tomllib.TOMLDecodeError:
            continue  # in the middle of a value
        start_lines, first = dict.fromkeys(so_far, first) | start_lines, None
    return ((name, value, start_lines[name]) for name, value in settings.items())


def unknown_setting_hint(name: str, value: object, options: dict[str, click.Parameter]) -> str:
    if isinstance(value, dict) and value:
        return "; settings must come before the first [table], and the only tables are [tags] and [redis-db]"
    suggestion = suggest_option(f"--{name}", options)
    return f"; did you mean {suggestion.removeprefix('--')}?" if suggestion else ""


def to_option_value(option: click.Option, value: object, directory: Path, context: click.Context) -> object:
    """Validate a TOML value and convert it to the form that `option` takes on the command line.

    Return None if the option should stay unset. Relative paths are resolved against `directory`. Raises
    BadParameter.
    """
    if option.is_flag:
        if not isinstance(value, bool):
            raise click.BadParameter("expected true or false")
        return value
    if isinstance(value, bool) and option.metavar == "[HOST:PORT]":
        return option.flag_value if value else None
    if isinstance(value, dict) and "=" in (option.metavar or ""):
        value = [f"{name}={to_argument(item)}" for name, item in value.items()]
    words = (
        [to_argument(item) for item in value]
        if isinstance(value, list) and option.multiple
        else [to_argument(value)]
    )
    if isinstance(option.type, click.Path):
        words = [str(directory / Path(word).expanduser()) for word in words]
    argument = tuple(words) if option.multiple else words[0]
    cast = option.type_cast_value(context, argument)
    if option.callback is not None:
        option.callback(context, option, cast)
    return argument


def to_argument(value: object) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int):
        raise click.BadParameter('expected one quoted string, such as "a"')
    if "\0" in str(value):
        raise click.BadParameter("the value contains a NUL character")
    return str(value)
