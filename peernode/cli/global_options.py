"""The global options of all client commands, which select the daemon, the output format and the timeout.

They may appear before or after the command name. An option before the name becomes a default for the command
(click's `default_map`), so the last occurrence wins.
"""

import functools
import math
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from shlex import quote
from typing import Any, NamedTuple

import click
from click.core import ParameterSource
lazy from click.shell_completion import CompletionItem

from ..client.errors import NoDaemon, TimedOut
from ..system import daemon_registry
from ..system.service_manager import Stage, report_stage
from ..text.duration import AMBIGUOUS, parse_ms
from ..text.point_in_time import InvalidTime, format_time, parse_time
from . import argument_parsers
from .aliases import aliases_of, resolve_alias, suggest_command
from .completion import registry_completer
from .option_help import GlobalOption, in_sections, write_options
from .output import FORMATS, Output, format_age
from .waiting import WaitReporter
lazy from ..client import Client, find_socket
lazy from ..client.connect import connect_with_retry
lazy from ..client.transport.reconnect import Patience, StartupWait

DEFAULT_TIMEOUT_S = 5.0
"""The response timeout when --timeout is not given."""
FIRST_START_WAIT_S = 10.0
"""How long to wait for a daemon to start if it has never run on this machine."""

SIZE = r"(\d{1,20}(?:\.\d+)?)\s*(?:([kmgt])(i?b?)|b|bytes)?"
SEEMINGLY_REPEATABLE = (
    *("--keyspace", "--prefix", "--state", "--voters", "--user", "--service", "--port", "--address"),
    *("--check-host", "--check-password-file", "--listen", "--advertise", "--redis", "--http", "--dns"),
)
"""The options that users may repeat to add a value. Where only the last value applies, they get a warning."""
NEGATIVE_NUMBER = re.compile(r"-\d+(\.\d+)?")


class Duration(click.ParamType[int]):
    """The click type for a duration such as `250ms`, `5s`, `1h30m` or `90`. Converts to milliseconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        duration_ms = parse_ms(str(value))
        if duration_ms is None and (number := AMBIGUOUS.search(value)):
            whole, decimal = number[0].replace(",", ""), number[0].replace(",", ".", 1).replace(",", "")
            self.fail(f"{number[0]} in {value!r} is ambiguous; write {whole} or {decimal}", param, context)
        if duration_ms is None:
            self.fail(
                f"{value!r} is not a duration; use a value such as 250ms, 5s, 10m or 24h", param, context
            )
        return duration_ms


ARRIVED = click.option(
    "--arrived",
    is_flag=True,
    help="Compare --before with the time at which each state arrived here, and ignore the writer's clock.",
)


def read_time(context: Context, option: str, text: str, now_ms: int) -> int:
    """Parse an option's point in time into Unix milliseconds, and print how it was read. Raises BadParameter.

    This is not a click parameter type, because an age counts back from `now_ms`, which is cluster time if a daemon
    runs.
    """
    try:
        at_ms = parse_time(text, now_ms)
    except InvalidTime as error:
        raise click.BadParameter(f"{text!r} {error}", param_hint=f"'{option}'") from None
    if not context.output.is_json:
        age = f"{format_age(now_ms - at_ms)} ago" if at_ms <= now_ms else "in the future"
        context.output.notice(f"{option} is {format_time(at_ms)}, {age}")
    return at_ms


class Size(click.ParamType[int]):
    """The click type for a size such as `500MB` or `1.5GiB`, in bytes. As in coreutils, `M` means `MiB`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> int:
        match = re.fullmatch(SIZE, str(value).strip().strip("'\"").lower())
        if match is None:
            self.fail(f"{value!r} is not a size; use a value such as 500KiB, 100MB or 1.5GiB", param, context)
        number, prefix, suffix = match.groups()
        return int(float(number) * (1000 if suffix == "b" else 1024) ** " kmgt".index(prefix or " "))


class Context(NamedTuple):
    """The global options of one CLI invocation, with methods to connect to the daemon that they select."""

    socket: str | None
    node: str | None
    cluster: str | None
    timeout_s: float
    output: Output
    note: Callable[[str], None]
    """Prints a notice on stderr before the result.

    With JSON output, notices are printed after the result instead, and are dropped on failure, because the error
    object must be the only content of stderr.
    """
    has_timeout: bool
    """Whether --timeout was given. If not, requests time out after `DEFAULT_TIMEOUT_S` and streams never do."""
    waits: WaitReporter

    def connect(self) -> Client:
        return Client(self.socket_path(), timeout_s=self.timeout_s)

    def connect_persistent(self, wait_s: float = math.inf) -> Client:
        """Connect for a long-running command: wait for the daemon to start, and reconnect after restarts.

        The initial wait is limited by `wait_s` and by --timeout.
        """
        limit_s = self.timeout_s if self.has_timeout else self._startup_wait_s()
        reconnect_policy = Patience(math.inf, self.output.notice)
        report_stage(Stage.WAITING, "no daemon is ready")
        client = connect_with_retry(
            lambda: Client(self.socket_path(), timeout_s=self.timeout_s, patience=reconnect_policy),
            StartupWait(min(wait_s, limit_s), self.note),
        )
        report_stage(Stage.WAITING, "it has reached the daemon, and is starting")
        return client

    def _startup_wait_s(self) -> float:
        """Return how long to wait for the selected daemon to start when --timeout is not given.

        A daemon that has run before is expected back, so the wait is unlimited. An unknown name while other daemons
        are running is probably misspelled, so there is no wait.
        """
        if self.socket is not None:
            path = Path(self.socket)
            return (
                math.inf
                if os.path.lexists(path) or os.path.lexists(path.parent / "lock")
                else FIRST_START_WAIT_S
            )
        if daemon_registry.has_nodes(self.node):
            return math.inf
        return 0 if daemon_registry.reachable_daemons() else FIRST_START_WAIT_S

    def socket_path(self) -> Path:
        """Return the socket path of the daemon that the global options select. Raises NoDaemon."""
        socket = find_socket(self.socket, node=self.node, cluster=self.cluster, note=self.note)
        if self.socket is not None and (self.node or self.cluster):
            for daemon in daemon_registry.reachable_daemons():
                is_selected = self.node in (None, daemon.name) and self.cluster in (None, daemon.cluster)
                if Path(daemon.socket).resolve() == socket.resolve() and not is_selected:
                    raise NoDaemon(
                        f"{socket} is the socket of {daemon.name!r} in the cluster {daemon.cluster!r}, "
                        "which does not match --node or --cluster",
                        hint="select the node either with --socket, or with --node and --cluster",
                    )
        return socket

    def stream[T](self, receive: Callable[[float | None], T | None]) -> Iterator[T]:
        """Call `receive` repeatedly with the remaining time, and yield each result that is not None.

        Raises TimedOut when --timeout expires. Without that option, the stream is endless.
        """
        report_stage(Stage.RUNNING)
        deadline_s = time.monotonic() + self.timeout_s if self.has_timeout else None
        while deadline_s is None or time.monotonic() < deadline_s:
            item = receive(None if deadline_s is None else max(0.0, deadline_s - time.monotonic()))
            if item is not None:
                yield item
        raise TimedOut(f"timed out after {self.timeout_s:g} s")


def global_option(*names: str, help_text: str, **settings: Any) -> click.Option:
    """Declare a global option. It is marked hidden because the help lists it in a separate section."""
    return GlobalOption(names, help=help_text, hidden=True, **settings)


SOCKET = global_option(
    "--socket",
    metavar="PATH",
    type=argument_parsers.FileName(),
    help_text="Connect to the node at this Unix socket.",
)
NODE = global_option(
    "--node",
    metavar="NAME",
    callback=argument_parsers.node,
    shell_complete=registry_completer("name"),
    help_text="Connect to the local node with this name. Default: the first running node of the only cluster.",
)
CLUSTER = global_option(
    "--cluster",
    metavar="NAME",
    callback=argument_parsers.node,
    shell_complete=registry_completer("cluster"),
    help_text="Use only local nodes with this cluster name. Default: any cluster.",
)
OUTPUT = global_option(
    "-o",
    "--output",
    type=click.Choice(FORMATS),
    metavar="FORMAT",
    help_text=f"Output format: {', '.join(FORMATS)}. Default: table.",
)
JSON = global_option("--json", "as_json", is_flag=True, help_text="Same as -o json.")
TIMEOUT = global_option(
    "--timeout",
    type=Duration(),
    metavar="DURATION",
    help_text="How long to wait for a response, or how long a stream such as `watch` runs. "
    f"Default: {DEFAULT_TIMEOUT_S:g}s for most requests, no limit for streams.",
)
QUIET = global_option(
    "-q", "--quiet", is_flag=True, help_text="Suppress notices on standard error. Errors are still printed."
)
GLOBAL_OPTIONS = (NODE, JSON, OUTPUT, TIMEOUT, QUIET, SOCKET, CLUSTER)
keyspace_option = functools.partial(click.option, "-k", "--keyspace", metavar="NAME")
"""Declares --keyspace, which is not global because its meaning and its default depend on the command."""


class InheritingCommand(click.Command):
    """A command or group that inherits the options given before its name on the command line."""

    option_sections: Mapping[str, str] = {}
    """For a command with many options: the titles in its help, each with the names of its options."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        inherited = parent_options(context)
        own = {option: param for param in self.params for option in param.opts}
        context.default_map = {
            str(own[option].name): (value,) if own[option].multiple else value
            for option, value in inherited.items()
            if option in own
        }
        rest = super().parse_args(context, [*args])  # click consumes the list
        resolve_output_format(context)
        self._warn_of_replaced_values(context, args)
        for option in inherited:
            # Resilient parsing is used for shell completion.
            if option not in own and not context.resilient_parsing:
                raise misplaced_option_error(option, context)
        return rest

    def _warn_of_replaced_values(self, context: click.Context, args: list[str]) -> None:
        output = Output(context.params.get("output") or "table", bool(context.params.get("quiet")))
        if context.resilient_parsing or output.is_json:
            return
        _, _, given = self.make_parser(context).parse_args(args)
        for option in self.params:
            if given.count(option) > 1 and not option.multiple and option.opts[-1] in SEEMINGLY_REPEATABLE:
                output.notice(f"warning: {option.opts[-1]} takes one value, so only the last one applies")

    def shell_complete(self, context: click.Context, incomplete: str) -> list[CompletionItem[str]]:
        """Also complete the global options, once the user has typed a leading `-`."""
        completions = super().shell_complete(context, incomplete)
        if incomplete.startswith("-"):
            names = [
                (name, option.help)
                for option in GLOBAL_OPTIONS
                if option in self.params
                for name in option.opts
            ]
            completions += [
                CompletionItem(name, help=help_text)
                for name, help_text in names
                if name.startswith(incomplete)
            ]
        return completions

    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands, the command's own options and the global options."""
        self.format_commands(context, formatter)
        options = [param for param in self.get_params(context) if isinstance(param, click.Option)]
        shown = [option for option in options if not option.hidden]
        for title, section in in_sections(shown, self.option_sections).items():
            write_options(formatter, title, section)
        title = "Global options (before or after the command; the last value applies)"
        write_options(formatter, title, [option for option in options if option in GLOBAL_OPTIONS])

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands of a group. Long summaries are wrapped, whereas click would truncate them."""
        if isinstance(self, click.Group):
            commands = sorted(self.commands.items())
            with formatter.section("Commands"):
                formatter.write_dl(
                    [(name, command.get_short_help_str(sys.maxsize)) for name, command in commands]
                )

    def format_epilog(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """End the help with the command's aliases."""
        if context.parent is not None and (
            names := aliases_of(subcommand_path(context.parent), context.info_name or "")
        ):
            formatter.write(f"\nAliases: {names}\n")


def subcommand_path(context: click.Context) -> str:
    """Return the command's path without the leading `peernode`, such as `kv import`."""
    return context.command_path.partition(" ")[2]


def parent_options(context: click.Context) -> dict[str, Any]:
    """Return the options given before the command's name, as a map from long option name to value."""
    group = context.parent
    if group is None:
        return {}
    unset = (None, ParameterSource.DEFAULT)
    return {
        param.opts[-1]: group.params[param.name]
        for param in group.command.params
        if param.name in group.params and group.get_parameter_source(param.name) not in unset
    }


def resolve_output_format(context: click.Context) -> None:
    """Translate --json into `-o json`. If both options are given, the last one wins."""
    order = list(context.params)  # click processes explicit options first, in command-line order
    if context.params.pop("as_json", False):
        is_given = context.get_parameter_source("output") is ParameterSource.COMMANDLINE
        if not is_given or order.index("as_json") > order.index("output"):
            context.params["output"] = "json"
            context.set_parameter_source("output", ParameterSource.COMMANDLINE)


def misplaced_option_error(option: str, context: click.Context) -> click.UsageError:
    """Return the error for an option that precedes a command that does not accept it."""
    group = context.parent
    assert group is not None
    suffix = f"; only `{group.command_path}` does" if group.parent is not None else ""
    return click.UsageError(f"`{context.command_path}` does not accept {option}{suffix}", context)


class ExtraArgumentsError(click.UsageError):
    """A command got too many arguments, probably an unquoted value or a node name without --node."""

    def __init__(self, words: list[str], context: click.Context) -> None:
        super().__init__(
            f"Got unexpected extra argument{'s' * (len(words) > 1)} ({' '.join(words)})", context
        )
        arguments = [param for param in context.command.params if isinstance(param, click.Argument)]
        if not arguments and NODE in context.command.params:
            self.hint = f"did you mean --node {quote(words[0])}?"
        else:
            self.hint = "quote an argument that contains spaces;"


class ClientCommand(InheritingCommand):
    """A command that takes `-5` as a value, not as an option."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        # Variadic commands are excluded: they would silently accept a mistyped option as one more argument.
        if all(param.nargs >= 0 for param in self.params) and any(map(NEGATIVE_NUMBER.fullmatch, args)):
            context.ignore_unknown_options = True
        context.allow_extra_args = True
        if (extra := super().parse_args(context, args)) and not context.resilient_parsing:
            raise (
                click.NoSuchOption(extra[0], ctx=context)
                if extra[0].startswith("-")
                else ExtraArgumentsError(extra, context)
            )
        return extra


class WrapperCommand(ClientCommand):
    """A command that takes everything after `--` as the command line of a child process.

    Splitting before parsing allows the positional arguments before `--` to be optional.
    """

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        separator = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(context, args[:separator])
        context.params["command"] = args[separator + 1 :]
        return rest


class CommandGroup(InheritingCommand, click.Group):
    """A command group that passes its options on to its subcommands, and resolves their aliases."""

    def subcommand(self, name: str) -> Callable[[Callable[..., Any]], click.Command]:
        """Like `client_command`, but also add the command to this group."""
        declare = self.command(name, cls=ClientCommand, params=[*GLOBAL_OPTIONS])
        return lambda function: declare(with_context(function))

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        commands = self.list_commands(context)
        path = subcommand_path(context)
        word = args[0]
        if word not in commands:
            if name := resolve_alias(path, word):
                args = [name, *args[1:]]
            elif not word.startswith("-") and not context.resilient_parsing:
                suggestion = suggest_command(path, word, commands, lambda: self.find_nested(context, word))
                text = f". Did you mean {suggestion}?" if suggestion else ""
                raise click.UsageError(f"unknown command {word!r}{text}", context)
        return super().resolve_command(context, args)

    def find_nested(self, context: click.Context, word: str) -> Iterator[str]:
        """Yield the path of each command named `word` in this group's subgroups, such as `kv import`."""
        for name in self.list_commands(context):
            group = self.get_command(context, name)
            if isinstance(group, click.Group) and word in group.list_commands(context):
                yield f"{name} {word}"


def client_command(
    name: str, kind: type[click.Command] = ClientCommand
) -> Callable[[Callable[..., Any]], click.Command]:
    """Return a decorator that makes a function a command with the global options, passed as `Context`."""

    def wrap(function: Callable[..., Any]) -> click.Command:
        return click.command(name, cls=kind, params=[*GLOBAL_OPTIONS])(with_context(function))

    return wrap


def client_group(name: str) -> Callable[[Callable[..., Any]], CommandGroup]:
    """Like `client_command`, but create a group whose function runs if no subcommand is given."""

    def wrap(function: Callable[..., Any]) -> CommandGroup:
        make = click.group(name, cls=CommandGroup, params=[*GLOBAL_OPTIONS], invoke_without_command=True)
        return make(with_context(function))

    return wrap


def plain_group(function: Callable[[], None]) -> CommandGroup:
    """Create a group that only holds subcommands, with the name and docstring of `function`."""
    return CommandGroup(function.__name__, params=[*GLOBAL_OPTIONS], help=function.__doc__)


def with_context(function: Callable[..., Any]) -> Callable[..., Any]:
    """Pass the global options to the function as a `Context`."""

    @functools.wraps(function)
    def call(
        *args: Any,
        socket: str | None,
        node: str | None,
        cluster: str | None,
        output: str | None,
        timeout: int | None,
        quiet: bool,
        **rest: Any,
    ) -> Any:
        if click.get_current_context().invoked_subcommand is not None:
            return None  # only the subcommand runs, not its group
        printer = Output(output or "table", quiet, is_default=output is None)
        deferred_notes: list[str] = []
        note = deferred_notes.append if printer.is_json else printer.notice
        timeout_s = DEFAULT_TIMEOUT_S if timeout is None else timeout / 1000
        waits = WaitReporter(printer)
        context = Context(socket, node, cluster, timeout_s, printer, note, timeout is not None, waits)
        with waits.observing():
            result = function(*args, context, **rest)
        for text in deferred_notes:
            printer.notice(text)
        return result

    return call
