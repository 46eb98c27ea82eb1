"""Reads the file of `run --config`: TOML whose keys are option names. Error messages name the setting.

Settings become the defaults of the options, so the command line and environment variables take precedence.
"""

from pathlib import Path
from typing import Any
lazy import tomllib

import click
from click.core import ParameterSource

from ...text.pasted_input import NotUtf8Error, decode_utf8
from ..aliases import suggest_option

CONFIG_BYTES_MAX = 64 << 10
LOCATIONS_KEY = "peernode.places"
SETTING_ALIASES = {"seeds": "seed", "tags": "tag", "http-hosts": "http-host", "redis-dbs": "redis-db"}
COMMAND_LINE_ONLY = ("--config", "--output", "--json", "--help")


class ConfigFileError(click.UsageError):
    def __init__(self, path: Path, reason: str, context: click.Context) -> None:
        super().__init__(f"{path}: {reason}", context)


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
    for name, value in read_settings(path, context).items():
        dashed = name.replace("_", "-")
        option = options.get(f"--{SETTING_ALIASES.get(dashed, dashed)}")
        if not isinstance(option, click.Option):
            hint = unknown_setting_hint(dashed, value, options)
            raise ConfigFileError(path, f"there is no setting {name!r}{hint}", context)
        if option.name in locations:
            raise ConfigFileError(path, f"{name} is already set in {locations[option.name]}", context)
        locations[option.name] = f"{path}, setting {name}"
        try:
            defaults[str(option.name)] = to_option_value(option, value, path.absolute().parent, context)
        except click.BadParameter as error:
            raise ConfigFileError(path, f"{name}: {error.message}", context) from None
    configured = {name: value for name, value in defaults.items() if value is not None}
    context.default_map = {**configured, **(context.default_map or {})}


def setting_locations(context: click.Context) -> dict[str, str]:
    """Map each parameter whose value came from the configuration file to its file and setting."""
    locations = context.meta.get(LOCATIONS_KEY, {}).items()
    return {
        name: location
        for name, location in locations
        if context.get_parameter_source(name) is ParameterSource.DEFAULT_MAP
    }


def read_settings(path: Path, context: click.Context) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            content = file.read(CONFIG_BYTES_MAX + 1)
        if len(content) <= CONFIG_BYTES_MAX:
            return tomllib.loads(decode_utf8(b"\n".join(content.splitlines())))
        reason = f"the file has more than {CONFIG_BYTES_MAX >> 10} KiB, the limit for a configuration file"
    except OSError as error:
        raise ConfigFileError(
            path, str(error.strerror), context
        ) from None  # a service retries after an OSError
    except NotUtf8Error as error:
        reason = str(error)
    except (ValueError, RecursionError) as error:
        reason = f'invalid TOML: {error}; expected lines such as name = "text"'
    raise ConfigFileError(path, reason, context)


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
