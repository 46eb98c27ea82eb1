"""The `service` command: prints a systemd unit that runs a command with the current user, installation and nodes."""

from __future__ import annotations

import math
import os
import pwd
import re
import signal
import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from ...client.transport.login import PASSWORD_FILE_VARIABLE, password_file
from ...system import daemon_registry
from ...text.url_passwords import URL_PASSWORD
from ..formats.daemon_environment import variables_in_use
from ..global_options import JSON, OUTPUT, InheritingCommand
from ..output import Output

LONG_RUNNING_COMMANDS = (
    "run",
    "watch",
    "register",
    "lock",
    "subscribe",
    "reply",
    "tunnel",
    "files",
    "sql",
    "members",
)
"""The commands that run until they are stopped, and can therefore be services."""
LONG_RUNNING_SUBCOMMANDS = ("keep", "sync", "watch")
SAFE_WORD = re.compile(r"[\w@+=:,./-]+", re.ASCII)

DAEMON_SETTINGS = """\
Type=notify
TimeoutStartSec=infinity
WatchdogSec=60
Restart=on-failure
RestartPreventExitStatus=2 7"""
"""The systemd settings for `peernode run`.

The daemon reports readiness once it has joined the cluster, which may take any time. It is not restarted after
invalid options (exit code 2) or a revocation (7), because those errors are permanent.
"""
CLIENT_SETTINGS = """\
Type=exec
Restart=always
KillMode=mixed"""
"""The systemd settings for client commands. SIGTERM goes only to peernode, which then stops its child process.

The unit is only ordered after the daemon's. With `Requires=`, a restart of the daemon would end it, also the one that
a command of `reply` has asked for.
"""
STOP_MARGIN_S = 60
"""The time that `sql keep` gets, beyond --stop-timeout, to send the last writes and release its lock."""
CLIENT_VARIABLES = ("PEERNODE_NODE", "PEERNODE_SOCKET", "PEERNODE_PASSWORD_FILE")
"""The environment variables that select the daemon that a client command connects to, and its user."""
SECRET_FILE_PARAMETERS = ("secret_file", "redis_password_file", "http_token_file", "tls_key")
UNIT_TEMPLATE = """\
# Save as /etc/systemd/system/{name}.service, then: systemctl enable --now {name}
# The unit has only the options given to `peernode service`. If you started the command manually, stop it first.
[Unit]
Description={description}
After={after}
StartLimitIntervalSec=0

[Service]
ExecStart={command}
User={user}
Environment={variables}
WorkingDirectory=-{directory}
{kind}
RestartSec=2

[Install]
WantedBy=multi-user.target
"""


class PassthroughCommand(InheritingCommand):
    """A command that leaves everything from its first positional argument on unparsed, including `--`."""

    allow_interspersed_args = False


@click.command("service", cls=PassthroughCommand, params=[OUTPUT, JSON])
@click.argument("words", nargs=-1, metavar="[COMMAND [ITS OPTIONS]]")
@click.pass_context
def service(context: click.Context, words: tuple[str, ...], output: str | None) -> None:
    """Print a systemd unit for `run`, or for another long-running command.

    The unit uses the current user, directory, PATH and PEERNODE_HOME, so the command behaves as in this shell.

    \b
    peernode service >/etc/systemd/system/peernode.service
    peernode service run --config /etc/peernode.toml
    peernode service files /etc/nginx/sites -- systemctl reload nginx
    peernode service sql keep app.db -- ./serve
    peernode service members watch --away 10m -- ./notify.sh
    """
    words = words or ("run",)
    parsed = parse_command(context, words)
    program, *arguments = *own_command(), *words
    name = "peernode" if words[0] == "run" else f"peernode-{words[0]}"
    unit = UNIT_TEMPLATE.format(
        name=name,
        description=name.replace("-", " "),
        after="network.target" if words[0] in ("run", "tunnel") else "peernode.service",
        command=" ".join((quoted(program), *(quoted(word).replace("$", "$$") for word in arguments))),
        user=user_name(),
        variables=" ".join(quoted(f"{name}={value}") for name, value in unit_environment(parsed).items()),
        directory=working_directory(context),
        kind=DAEMON_SETTINGS if words[0] == "run" else client_settings(words, parsed.params),
    )
    if (form := Output(output or "table")).is_json:
        form.document({"name": f"{name}.service", "unit": unit})
    else:
        print(unit, end="")


def unit_environment(parsed: click.Context) -> dict[str, object]:
    """Return the variables that the command needs. A ticket is left out, because all users can read a unit file."""
    check_secret_files(parsed)
    options = [variable for name, variable in variables_in_use(parsed).items() if name != "ticket"]
    names = ("PATH", *(options if parsed.info_name == "run" else CLIENT_VARIABLES))
    return {
        "PEERNODE_HOME": daemon_registry.home(),
        **{it: os.environ[it] for it in names if os.environ.get(it)},
    }


def check_secret_files(parsed: click.Context) -> None:
    """Refuse a secret in place of its file, which the unit would publish, and a login that the unit would omit."""
    files = (
        {f"--{it.replace('_', '-')}": parsed.params[it] for it in SECRET_FILE_PARAMETERS}
        if parsed.info_name == "run"
        else {PASSWORD_FILE_VARIABLE: password_file()}
    )
    for name, file in files.items():
        if file is not None and not (os.path.lexists(file) or str(file).startswith(("/", "~/"))):
            raise click.UsageError(
                f"{name} names no file, so it may be the secret itself, and all users can read a unit file; "
                "create the file first, or give its absolute path"
            )


def client_settings(words: tuple[str, ...], options: dict[str, Any]) -> str:
    """Return the systemd settings for a client command.

    Exit code 2 (invalid usage) prevents a restart, except for commands that pass on the exit code of their child
    process.
    """
    settings = [CLIENT_SETTINGS]
    if words[0] == "lock" or (
        words[0] in ("register", "sql") and "--" in words[:-1] and "tables" not in options
    ):
        settings.append(f"SuccessExitStatus={128 + signal.SIGTERM}")  # CMD was stopped together with the unit
    else:
        settings.append("RestartPreventExitStatus=2")
    if "stop_timeout" in options:
        settings.append(f"TimeoutStopSec={math.ceil(options['stop_timeout'] / 1000) + STOP_MARGIN_S}")
    return "\n".join(settings)


def parse_command(context: click.Context, words: tuple[str, ...]) -> click.Context:
    """Validate the command that the unit will run, and return the context with its parsed options.

    Raises UsageError now for mistakes that would otherwise appear only in the journal.
    """
    root = context.find_root()
    assert isinstance(root.command, click.Group)
    command = root.command.get_command(root, words[0]) if words[0] in LONG_RUNNING_COMMANDS else None
    if command is None:
        raise click.UsageError(
            f"{words[0]!r} is not a long-running command; choose one of: {', '.join(LONG_RUNNING_COMMANDS)}",
            context,
        )
    name, *rest = words
    if name == "members" and rest[:1] != ["watch"]:
        raise click.UsageError(
            "`members` is not a long-running command; use `members watch`, followed by its options", context
        )
    if isinstance(command, click.Group):
        subcommand = rest.pop(0) if rest and (name == "sql" or rest[0] in command.commands) else "keep"
        if subcommand not in LONG_RUNNING_SUBCOMMANDS or subcommand not in command.commands:
            raise click.UsageError(
                f"`{name} {subcommand}` is not a long-running command, so it cannot be a service", context
            )
        command = command.commands[subcommand]
    if any(map(URL_PASSWORD.search, rest)):
        file = {"sql": "~/.pgpass", "register": "a file for --check-password-file or for the command"}
        raise click.UsageError(
            "the URL contains a password, and all users can read a unit file; "
            f"put the password in {file.get(name, 'a file that the command reads')}",
            context,
        )
    with command.make_context(name, rest, root) as parsed:
        if parsed.get_parameter_source("ticket") is ParameterSource.COMMANDLINE:
            hint = (
                "put the ticket in the --config file"
                if words[0] == "run"
                else "set PEERNODE_TICKET in a drop-in file"
            )
            raise click.UsageError(
                f"--ticket is a secret, and all users can read a unit file; {hint}", context
            )
        return parsed


def own_command() -> tuple[str, ...]:
    return sys.executable, "-P", "-m", "peernode"


def user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def working_directory(context: click.Context) -> str:
    """Return the current directory, escaped for systemd's `WorkingDirectory=`.

    That setting does not support quoting, so a path that would need it raises UsageError.
    """
    directory = str(Path.cwd())
    if not directory.isprintable() or directory != directory.rstrip("\\ "):
        raise click.UsageError(
            "a unit file cannot represent the path of the current directory, which has an unprintable character "
            "or ends in a space or backslash; run this command in another directory",
            context,
        )
    return directory.replace("%", "%%")


def quoted(word: str) -> str:
    """Quote one word for a unit file.

    See "Quoting" in systemd.syntax(7), and "Specifiers" in systemd.unit(5).
    """
    if SAFE_WORD.fullmatch(word):
        return word
    escaped = "".join(
        char
        if char.isprintable() and char not in '"\\'
        else "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))
        for char in word
    )
    return '"{}"'.format(escaped.replace("%", "%%"))


COMMANDS = {"service": service}
