"""The root command: the list of commands, and error handling.

Results go to stdout, everything else to stderr. With JSON, stdout has one document, and an error is one object on
stderr. `run` is the only place where an error becomes an exit code.
"""

import faulthandler
import gc
import os
import signal
import sys
from contextlib import suppress
from importlib import import_module
from io import TextIOWrapper

import click

from ..client.errors import PeernodeError
from ..system.service_manager import Stage, report_stage
from ..text.pasted_input import NotUtf8Error
from ..text.url_passwords import without_passwords
from ..version import VERSION
from .aliases import suggest_option
from .global_options import GLOBAL_OPTIONS, CommandGroup, ExtraArgumentsError
from .output import Output, print_error
from .supervision import exit_code_for_unit, is_about_a_file

HELP_SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Getting started": {
        "run": ("run_and_init", "Start a node; create or join a cluster"),
        "init": ("run_and_init", "Create a cluster without starting the node"),
        "demo": ("demo", "Run a three-node demonstration"),
        "service": ("systemd_unit", "Print a systemd unit"),
    },
    "Store, cache and transactions": {
        "set": ("kv_crud", "Write a key"),
        "get": ("kv_crud", "Read a key"),
        "del": ("kv_crud", "Delete keys"),
        "ls": ("kv_crud", "List keys in order"),
        "watch": ("watch", "Print changes to keys, or run a command on each change"),
        "kv": ("kv_group", "All key commands, including bulk import and export"),
        "keyspace": ("keyspace", "Manage keyspaces: namespaces with a consistency policy"),
        "cache": ("cache", "Use this node's TTL cache; invalidate it on all nodes"),
        "txn": ("txn", "Write several keys atomically, by two-phase commit"),
    },
    "Membership and failure detection": {
        "members": ("members", "List or watch members and their states"),
        "tags": ("members", "Show or change this node's tags"),
        "invite": ("ticket", "Print the command that lets another machine join"),
        "ticket": ("ticket", "Create, list or revoke join tickets"),
        "secret": ("secret", "Create or retire the secret that nodes start from"),
        "join": ("members", "Connect to more members by address"),
        "leave": ("members", "Leave the cluster gracefully and stop the node"),
        "forget": ("members", "Remove a dead or departed member from the list"),
        "revoke": ("members", "Ban a member permanently"),
    },
    "Events, broadcast by gossip": {
        "publish": ("events", "Publish an event on a topic"),
        "subscribe": ("events", "Print the events of matching topics"),
        "request": ("requests", "Send a request to all responders"),
        "reply": ("requests", "Respond to requests"),
    },
    "Operations": {
        "status": ("status", "Show a summary of this node"),
        "health": ("status", "Check this node's health; exit with 0 if it is healthy"),
        "ok-to-stop": ("status", "Check that stopping this node interrupts nothing"),
        "top": ("top", "Show live rates of all members"),
        "doctor": ("doctor", "Diagnose problems and suggest fixes"),
        "logs": ("logs", "Show the logs of one or all members"),
        "trace": ("trace", "Show how a write was replicated"),
        "sync": ("sync", "Show replication status, or stop waiting for initial data"),
        "user": ("user", "Manage users, their grants and their passwords"),
        "whoami": ("whoami", "Show your user and its grants"),
        "tunnel": ("tunnel", "Open a local socket to a remote cluster"),
        "backup": ("backup", "Write all cluster data to a file"),
        "restore": ("backup", "Load a backup"),
        "cluster": ("sandbox_cluster", "Run a local test cluster and inject faults"),
    },
    "Built on top of the daemon": {
        "lock": ("lock", "Hold a cluster-wide lock while a command runs"),
        "queue": ("queue", "Enqueue background jobs, or run a command for each"),
        "register": ("lock", "Register a service or a key while a command runs"),
        "catalog": ("catalog", "List the instances of services and their health"),
        "files": ("files", "Synchronize a directory across all machines"),
        "sql": ("sql", "Replicate a SQLite file, or synchronize tables"),
        "leaf": ("leaf", "List the leaves: sites that hold only their own data"),
    },
    "Other": {
        "help": ("help_and_version", "Show help for a command"),
        "version": ("help_and_version", "Show the version"),
        "completion": ("help_and_version", "Print a shell completion script"),
    },
}
"""The sections of the help. Each maps a command to its module and its one-line summary."""
MODULES = {name: module for group in HELP_SECTIONS.values() for name, (module, _) in group.items()}


class RootGroup(CommandGroup):
    """The top-level command group. It imports a command's module only when the command is needed."""

    def list_commands(self, context: click.Context) -> list[str]:
        return list(MODULES)

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        if name not in MODULES:
            return None
        module = import_module(f"{__package__}.commands.{MODULES[name]}")
        if not gc.isenabled():  # the imports are done; see __main__.py
            gc.freeze()  # or the first collection would traverse all that they have created
            gc.enable()
        command = module.COMMANDS[name]
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in groups, without importing them."""
        width = max(map(len, MODULES))
        for title, commands in HELP_SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in commands.items()])

    def format_epilog(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write("\nRun 'peernode COMMAND --help' for a command's options and examples.\n")


root = RootGroup(
    params=[*GLOBAL_OPTIONS],
    help="\b\npeernode run --redis --http   # start a node\npeernode set color blue       # write a key\n"
    "peernode get color            # read it, on any node\n\n"
    "A peer-to-peer gossip daemon in Python on trio. Its equal nodes detect failures by heartbeats, broadcast "
    "events, and share a last-write-wins key-value store, with a local TTL cache and optional two-phase commit. "
    "Besides these commands, a node serves Python and Redis clients, an HTTP API, and a dashboard for browsers.",
    context_settings={"help_option_names": ["-h", "--help"]},
)
click.version_option(VERSION, message="peernode %(version)s")(root)


def main(arguments: list[str] | None = None) -> None:
    """Run the CLI and exit with its exit code, skipping interpreter shutdown, which takes 10 ms."""
    prepare_streams()
    signal.signal(
        signal.SIGCHLD, signal.SIG_DFL
    )  # if it stayed ignored, every child would seem to exit with 0
    # A fatal signal would otherwise leave nothing in the log of a daemon or a bridge. The other threads keep running,
    # so reading their stacks could crash the handler, and end the process with another signal.
    faulthandler.enable(all_threads=False)
    code = run(sys.argv[1:] if arguments is None else arguments)
    with suppress(OSError):
        sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def prepare_streams() -> None:
    """Make the output streams UTF-8 in any locale, and able to print any file name.

    A standard stream that the caller closed (`>&-`) is reopened on /dev/null. Otherwise a socket could reuse its
    descriptor and receive the output. A closed stdin is reopened write-only, so that reading fails instead of
    returning an empty value.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), mode))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")


def run(arguments: list[str]) -> int:
    """Run the CLI, print the result or error, and return the exit code."""
    output = Output.from_arguments(arguments)
    try:
        result = root.main(arguments, prog_name="peernode", standalone_mode=False)
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except PeernodeError as error:
        details = {name: detail for name, detail in error.details.items() if name != "token"}
        print_error(output, error.code, error.message, error.hint, details)
        report_stage(Stage.FAILED, error.message, error.hint)
        return exit_code_for_unit(arguments, error.exit_code)
    except NotUtf8Error as error:
        print_error(output, "invalid", message := f"the file is {error}", "")
        report_stage(Stage.FAILED, message)
        return exit_code_for_unit(arguments, click.UsageError.exit_code)
    except click.exceptions.NoArgsIsHelpError as no_command:
        if output.is_json:
            print_error(output, "invalid", "Missing command.", hint_for(no_command))
        else:
            print(no_command.format_message(), file=sys.stderr)
        return no_command.exit_code
    except click.exceptions.Exit as stopped:
        return stopped.exit_code
    except click.ClickException as error:
        print_error(output, "invalid", message_of(error), hint_for(error))
        report_stage(Stage.FAILED, message_of(error))
        return exit_code_for_unit(arguments, error.exit_code) if is_about_a_file(error) else error.exit_code
    except KeyboardInterrupt, click.Abort:
        return 130
    except SystemExit:  # click exits on a broken pipe, as with `| head`
        return 0
    except OSError as error:
        # Or the failed write is retried at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):
            return 0
        location = error.filename or "standard input or output"
        print_error(output, "internal", message := f"{location}: {error.strerror or error}", "")
        report_stage(Stage.FAILED, message)
        return 1


def message_of(error: click.ClickException) -> str:
    """Return a usage error's message on one line. Suggestions for an unknown option are left to the hint."""
    text = error.message if isinstance(error, click.NoSuchOption) else error.format_message()
    return without_passwords(" ".join(line.strip() for line in text.splitlines()))


def hint_for(error: click.ClickException) -> str:
    """Return the hint to print below a usage error."""
    context = error.ctx if isinstance(error, click.UsageError) else None
    hint = f"see: {context.command_path if context else 'peernode'} --help"
    if isinstance(error, click.MissingParameter) and error.param is not None and error.param.name == "value":
        return f"a VALUE of - is read from standard input; {hint}"
    if isinstance(error, ExtraArgumentsError):
        return f"{error.hint} {hint}"
    if not isinstance(error, click.NoSuchOption):
        return hint
    accepted = (
        [option for param in context.command.params for option in param.opts] if context is not None else []
    )
    if suggestion := suggest_option(error.option_name, accepted):
        return f"did you mean {suggestion}? {hint}"
    if context is not None and isinstance(context.command, click.Group):
        return f"{hint}; a command's own options must come after the command"
    return f"{hint}; if a key or value begins with '-', put '--' before it"
