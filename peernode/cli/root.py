"""The root command: commands in five groups.

Results go to stdout, everything else to stderr. With JSON, stdout has one document, and an error is one object on
stderr. `run` is the only place where an error becomes an exit code.
"""

from __future__ import annotations

import gc
import os
import sys
from contextlib import suppress
from importlib import import_module
from io import TextIOWrapper
from itertools import cycle

import click

from ..client.errors import PeernodeError
from ..version import VERSION
from .common import GLOBAL_OPTIONS, Group, TooMany
from .output import Output, tell_error
from .words import option_for

GROUPS: dict[str, dict[str, tuple[str, str]]] = {
    "start": {
        "run init": ("daemon", "run a node, which makes or joins a cluster; only make one"),
        "demo service": ("demo service", "see three nodes at work; print a systemd unit"),
    },
    "keys": {
        "set get del ls": ("keys", "write, read and delete keys, list them in order"),
        "watch": ("watch", "print each change of keys, or run a command for them"),
        "kv": ("kv", "the same under one roof, and many at once: import, export"),
        "keyspace": ("keyspace", "namespaces with a policy: create, ls, show, voters, drop"),
        "cache": ("cache", "this node's local TTL cache; invalidate reaches all nodes"),
        "txn": ("txn", "several coordinated keys at once, all or nothing; list, show"),
        "lock register": ("lock", "hold a lock, or keep a key, while a command runs"),
        "files sql": ("files sql", "a folder, a SQLite file or tables on all machines"),
    },
    "cluster": {
        "invite ticket": ("ticket", "the command that lets a machine join; list, revoke"),
        "join leave forget revoke": ("members", "dial members; say goodbye; drop; expel"),
        "members tags": ("members", "who is there, in which state; watch; this node's tags"),
        "cluster tunnel": ("cluster tunnel", "local nodes to be broken; a way to remote ones"),
    },
    "messages": {
        "publish subscribe request reply": ("events", "events by topic; ask all who answer"),
    },
    "operate": {
        "status health top": ("operate operate top", "in one view; exit 0 if all is well; rates"),
        "doctor logs trace": ("doctor logs trace", "what mends it; all logs; the way of a write"),
        "backup restore": ("backup", "all that the cluster holds, into one file and back"),
        "sync": ("sync", "whether all nodes hold the same; skip: go on alone"),
        "help version completion": ("about", "explain a command; the version; TAB in shells"),
    },
}
"""The commands of each group, with their module, or that of each, and their line in the help."""
MODULES = {
    name: module
    for group in GROUPS.values()
    for names, (modules, _) in group.items()
    for name, module in zip(names.split(), cycle(modules.split()))
}


class Root(Group):
    """Imports the module of a command when it is called."""

    def list_commands(self, context: click.Context) -> list[str]:
        return list(MODULES)

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        if name not in MODULES:
            return None
        module = import_module(f"{__package__}.{MODULES[name]}")
        gc.enable()  # all is loaded: see __main__.py
        command = module.COMMANDS[name]
        assert isinstance(command, click.Command)
        return command

    def format_help(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Print all commands in groups, on 24 lines."""
        write = formatter.write
        write("peernode: a few machines as one cluster, with no leader and no server to run\n")
        for group, commands in GROUPS.items():
            for names, (_, about) in commands.items():
                write(f"{group:>8}  {names:<8} {about}\n")
                group = ""
        write("\nOptions before or behind any command, the last one counts: --node NAME, --json,\n")
        write("--socket PATH, --cluster NAME, -o table|json|jsonl|raw, --timeout 5s, --quiet\n")


root = Root(params=[*GLOBAL_OPTIONS], context_settings={"help_option_names": ["-h", "--help"]})
click.version_option(VERSION, message="peernode %(version)s")(root)


def main(arguments: list[str] | None = None) -> None:
    """Run the command line and exit with its code. It exits at once, as shutting down the interpreter takes 10 ms."""
    prepare_streams()
    code = run(sys.argv[1:] if arguments is None else arguments)
    with suppress(OSError):
        sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def prepare_streams() -> None:
    """Text is UTF-8 whatever the locale says, and any file name can be printed.

    What the caller closed (`>&-`) would be given to a socket, which then gets what is meant for people.

    Reading such standard input fails: an empty value would be a lie.
    """
    for name, form in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), form))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")


def run(arguments: list[str]) -> int:
    """Run the command line. Returns the exit code when everything has been printed."""
    output = Output.guess(arguments)
    try:
        result = root.main(arguments, prog_name="peernode", standalone_mode=False)
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except PeernodeError as error:
        details = {name: detail for name, detail in error.details.items() if name != "token"}
        tell_error(output, error.code, error.message, error.hint, details)
        return error.exit_code
    except click.exceptions.NoArgsIsHelpError as called_bare:
        if output.is_json:
            tell_error(output, "invalid", "Missing command.", hint_for(called_bare))
        else:
            print(called_bare.format_message(), file=sys.stderr)
        return called_bare.exit_code
    except click.exceptions.Exit as stopped:
        return stopped.exit_code
    except click.ClickException as error:
        tell_error(output, "invalid", message_of(error), hint_for(error))
        return error.exit_code
    except (KeyboardInterrupt, click.Abort):
        return 130
    except SystemExit:  # how click ends when the reader has gone, such as `head`
        return 0
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else it is tried again at the exit
        if isinstance(error, BrokenPipeError):
            return 0
        where = error.filename or "standard input or output"
        tell_error(output, "internal", f"{where}: {error.strerror or error}", "")
        return 1


def message_of(error: click.ClickException) -> str:
    """What is wrong, in one line. An option's hint says what may have been meant."""
    text = error.message if isinstance(error, click.NoSuchOption) else error.format_message()
    return " ".join(line.strip() for line in text.splitlines())


def hint_for(error: click.ClickException) -> str:
    """What helps with an error in the arguments."""
    at = error.ctx if isinstance(error, click.UsageError) else None
    hint = f"see: {at.command_path if at else 'peernode'} --help"
    if isinstance(error, click.MissingParameter) and error.param is not None and error.param.name == "value":
        return f"a VALUE of - is read from standard input; {hint}"
    if isinstance(error, TooMany):
        return f"{error.hint} {hint}"
    if not isinstance(error, click.NoSuchOption):
        return hint
    taken = [option for param in at.command.params for option in param.opts] if at is not None else []
    if meant := option_for(error.option_name, taken):
        return f"did you mean {meant}? {hint}"
    if at is not None and isinstance(at.command, click.Group):
        return f"{hint}; what only some commands take goes behind the command"
    return f"{hint}; for a key or value that begins with - write -- before it"
