"""The `service` command: prints a systemd unit that runs a command with the current user, installation and nodes."""

import math
import os
import re
import signal
import sys
from contextlib import chdir
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from ...bridges.main_loop import shortened
from ...bridges.sql_sync import operator_commands
from ...child_command import check_command
from ...client import Client, PeernodeError, find_socket
from ...client.transport.login import PASSWORD_FILE_VARIABLE, password_file
from ...system import daemon_registry, socket_group
from ...system.service_manager import OWN_SOCKET_VARIABLE
from ...system.socket_group import user_name
from ...text.file_names import path_variable
from ...text.url_passwords import URL_PASSWORD
from .. import unit_files
from ..formats.daemon_environment import variables_in_use
from ..global_options import JSON, OUTPUT, Duration, InheritingCommand
from ..output import Output

LONG_RUNNING_COMMANDS = {
    "run": (),
    "watch": ("prefix", "keyspace", "command"),
    "register": ("service", "key", "keyspace", "address", "port"),
    "lock": ("name", "command"),
    "subscribe": ("pattern", "command"),
    "reply": ("topic",),
    "tunnel": ("path",),
    "files": ("folder",),
    "sql": ("file", "database", "keyspace"),
    "members": ("states", "away_ms", "command"),
}
"""The commands that run until they are stopped, each with the parameters that tell its services apart.

Other parameters do not change the name of the unit, so a unit with new options replaces the old one.
"""
LONG_RUNNING_SUBCOMMANDS = ("keep", "sync", "watch")
EXPECTED_COMMANDS = ("files", "sql", "reply")
"""The commands that `health` reports when they have stopped, until the operator dismisses them."""
LOCATION_PARAMETERS = ("path", "folder", "file", "database", "data_dir")
MOUNT_TABLE = Path("/proc/self/mounts")
LABEL_CHARS_MAX = 32
UNIT_NAME = re.compile(r"\w[\w.-]{0,200}", re.ASCII)
SAFE_WORD = re.compile(r"[\w@+=:,./-]+", re.ASCII)

DAEMON_SETTINGS = """\
Type=notify
TimeoutStartSec=infinity
WatchdogSec=60
Restart=on-failure
RestartPreventExitStatus=2 7
CapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_NET_BIND_SERVICE CAP_SYS_RESOURCE
LockPersonality=yes
NoNewPrivileges=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service adjtimex clock_adjtime clock_adjtime64"""
"""The systemd settings for `peernode run`.

The daemon reports readiness once it has joined the cluster, or after a few seconds of waiting for that. Recovering
its database may take any time. It is not restarted after invalid options (exit code 2) or a revocation (7), because
those errors are permanent.

The restrictions hide no files, because the installation, the data and the socket may be anywhere. The daemon asks
adjtimex(2) whether the clock is synchronized. Clients get no restrictions, because they run the user's programs.
"""
SHARED_SOCKET_SETTINGS = """\
RuntimeDirectory=peernode
RuntimeDirectoryPreserve=yes"""
"""The systemd settings that create /run/peernode for a daemon that cannot, because it does not run as root.

The directory must outlast the daemon, or a container that mounts it would keep the removed one, without the socket.
"""
CLIENT_SETTINGS = """\
Type=exec
NotifyAccess=main
Restart=always
KillMode=mixed"""
"""The systemd settings for client commands. SIGTERM goes only to peernode, which then stops its child process.

The unit is only ordered after the daemon's. With `Requires=`, a restart of the daemon would end it, also the one that
a command of `reply` has asked for. Its type is not `notify`, because no boot should wait for a client.
"""
STOP_MARGIN_S = 90
"""systemd's default time for stopping. A command gets it in addition to its --stop-timeout or --drain."""
CLIENT_VARIABLES = ("HOME", "XDG_STATE_HOME", "PEERNODE_NODE", "PEERNODE_SOCKET", "PEERNODE_PASSWORD_FILE")
"""The environment variables that select a client's own state, the daemon that it connects to, and its user."""
SECRET_FILE_PARAMETERS = ("secret_file", "redis_password_file", "http_token_file", "tls_key")
UNIT_TEMPLATE = """\
# Save as /etc/systemd/system/{name}.service, then: systemctl enable --now {name}
# The unit has only the options given to `peernode service`. If you started the command manually, stop it first.
[Unit]
Description={description}
After={after}
RequiresMountsFor={paths}
StartLimitIntervalSec=0

[Service]
ExecStart={command}
User={user}
Environment={variables}
WorkingDirectory=-{directory}
{kind}
RestartSec=2

[Install]
WantedBy={wanted_by}
"""


class PassthroughCommand(InheritingCommand):
    """A command that leaves everything from its first positional argument on unparsed, including `--`."""

    allow_interspersed_args = False


def checked_unit_name(context: click.Context, parameter: click.Parameter, name: str | None) -> str | None:
    if name is not None and not UNIT_NAME.fullmatch(name := name.removesuffix(".service")):
        raise click.BadParameter("use letters, digits, dots, hyphens and underscores, as in peernode-prices")
    return name


@click.command("service", cls=PassthroughCommand, params=[OUTPUT, JSON])
@click.option(
    "--install",
    "installs",
    is_flag=True,
    help="As root: save the unit, enable it, and wait until its command runs or has failed. A --ticket goes into a "
    "file that only root can read.",
)
@click.option(
    "--wait",
    "wait_ms",
    type=Duration(),
    default="1m",
    metavar="T",
    help="With --install: exit with 5 if the command is still waiting after this long. The unit keeps trying.",
)
@click.option(
    "--uninstall",
    "uninstalls",
    is_flag=True,
    help="As root: stop and remove the unit that --install has made with the same arguments, or that --unit names. "
    "The node then no longer expects its `files`, `sql` or `reply` command.",
)
@click.option(
    "--unit",
    "name",
    metavar="NAME",
    callback=checked_unit_name,
    help="Name of the unit. Default: peernode for `run`, or else a name derived from the command's arguments.",
)
@click.argument("words", nargs=-1, metavar="[COMMAND [ITS OPTIONS]]")
@click.pass_context
def service(
    context: click.Context,
    words: tuple[str, ...],
    installs: bool,
    wait_ms: int,
    uninstalls: bool,
    name: str | None,
    output: str | None,
) -> None:
    """Print a systemd unit for `run`, or for another long-running command.

    The unit uses the current user, directory, PATH and PEERNODE_HOME, so the command behaves as in this shell.

    \b
    peernode service >/etc/systemd/system/peernode.service
    peernode service run --config /etc/peernode.toml
    peernode service --install run --leaf --ticket TICKET --network metered
    peernode service files /etc/nginx/sites -- systemctl reload nginx
    peernode service sql keep app.db -- ./serve
    peernode service members watch --away 10m -- ./notify.sh
    """
    if uninstalls and name and not words:
        words, directory = unit_files.command_of(name)
        words = words if words and words[0] in EXPECTED_COMMANDS else ()
        context.with_resource(chdir(directory if Path(directory).is_dir() else "/"))  # as systemd does
    words = words or ("run",)
    parsed = parse_command(context, words)
    name, form = name or unit_name(words[0], parsed), Output(output or "table")
    if uninstalls:
        if installs:
            raise click.UsageError("--install and --uninstall exclude each other")
        uninstall(name, parsed, form)
        return
    ticket = given_ticket(parsed, installs)
    kind = daemon_settings(parsed.params) if words[0] == "run" else client_settings(words, parsed.params)
    if ticket is not None:
        words, kind = without_ticket(words), f"EnvironmentFile=-{unit_files.ticket_file(name)}\n{kind}"
    program, *arguments = *own_command(), *words
    unit = UNIT_TEMPLATE.format(
        name=name,
        description=name.replace("-", " "),
        after="network.target" if words[0] in ("run", "tunnel") else "peernode.service",
        paths=" ".join(map(quoted, data_paths(parsed))),
        command=" ".join((quoted(program), *(quoted(word).replace("$", "$$") for word in arguments))),
        user=user_name(os.getuid()),
        variables=" ".join(quoted(f"{name}={value}") for name, value in unit_environment(parsed).items()),
        directory=working_directory(context),
        kind=kind,
        wanted_by=" ".join(("multi-user.target", *mount_units(data_paths(parsed)))),
    )
    if installs:
        check_command(list(parsed.params.get("command", ())))
        form.notice(f"installing and starting {name}; to see its log: journalctl -u {name}")
        unit_files.install(name, unit, ticket)
        unit_files.start(name, wait_ms / 1000, form.notice)
    elif ticket is not None:
        form.notice(f"put PEERNODE_TICKET=... into {unit_files.ticket_file(name)}, readable only by root")
    if form.is_json:
        form.document({"name": f"{name}.service", "unit": unit})
    else:
        print(f"{name}.service\n" if installs else unit, end="")


def uninstall(name: str, parsed: click.Context, form: Output) -> None:
    """Remove a systemd unit. If it ran a `files`, `sql` or `reply` command, tell the daemon not to expect that."""
    unit_files.uninstall(name)
    options = parsed.params
    if parsed.info_name in EXPECTED_COMMANDS:
        location = next(filter(None, map(options.get, LOCATION_PARAMETERS)), None)
        place = options["topic"] if location is None else operator_commands.location_of(str(location))
        try:
            with Client(
                find_socket(options["socket"], node=options["node"], cluster=options["cluster"])
            ) as node:
                node.call("bridge.dismiss", place=shortened(place))
        except PeernodeError as error:
            raise PeernodeError(
                f"{name} is removed, but the node may still expect its command: {error.message}",
                code=error.code,
                hint="when the daemon is running, run as its user: peernode health --seen",
            ) from None
    form.answer({"name": f"{name}.service"}, f"{name}.service")


def unit_name(command: str, parsed: click.Context) -> str:
    """Return a name such as `peernode-files-sites-1a2b3c`, whose hash differs between the services of a machine."""
    if command == "run":
        return "peernode"
    names = (*LONG_RUNNING_COMMANDS[command], "node", "cluster", "socket")
    values = {
        name: operator_commands.location_of(str(value)) if name in LOCATION_PARAMETERS else value
        for name in names
        if (value := parsed.params.get(name))
    }
    subject = next((Path(value).name for value in values.values() if isinstance(value, str)), "")
    label = re.findall(r"\w+", subject[:LABEL_CHARS_MAX], re.ASCII)
    subcommand = [str(parsed.command.name)] if command == "sql" else []
    return "-".join(("peernode", command, *subcommand, *label, daemon_registry.hash_path(repr(values), 3)))


def data_paths(parsed: click.Context) -> list[str]:
    """Return the paths whose file systems must be mounted before the unit starts.

    A daemon that started earlier would find no data directory, and behave as on its first start.
    """
    values = (daemon_registry.home(), *map(parsed.params.get, LOCATION_PARAMETERS))
    locations = (operator_commands.location_of(str(value)) for value in values if value)
    return [location for location in locations if location.startswith("/")]


def mount_units(paths: list[str]) -> list[str]:
    """Return the units of the volumes that hold these paths. See "String Escaping" in systemd.unit(5).

    systemd never retries a unit whose mount has failed at boot, so the mount must start it when it comes later.
    """
    table = MOUNT_TABLE.read_bytes().splitlines() if MOUNT_TABLE.exists() else []
    points = {
        re.sub(rb"\\(\d{3})", lambda match: bytes([int(match[1], 8)]), line.split()[1]) for line in table
    }
    used = (
        mount_point
        for mount_point in points - {b"/"}
        if any(Path(path).is_relative_to(os.fsdecode(mount_point)) for path in paths)
    )
    escaped = (re.sub(rb"^\.|[^\w:./]", lambda match: b"\\x%02x" % match[0][0], point[1:]) for point in used)
    return sorted(f"{name.decode().replace('/', '-')}.mount" for name in escaped)


def given_ticket(parsed: click.Context, installs: bool) -> str | None:
    """Return the ticket from the command line or the environment. It must not get into the unit file."""
    source = parsed.get_parameter_source("ticket")
    if source is ParameterSource.COMMANDLINE and not installs:
        raise click.UsageError(
            "--ticket is a secret, and all users can read a unit file; "
            "`peernode service --install ...` saves it in a file that only root can read"
        )
    is_given = source in (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)
    return parsed.params["ticket"] if is_given else None


def without_ticket(words: tuple[str, ...]) -> tuple[str, ...]:
    pairs = pairwise(("", *words))
    return tuple(word for before, word in pairs if "--ticket" not in (before, word.partition("=")[0]))


def unit_environment(parsed: click.Context) -> dict[str, object]:
    """Return the variables that the command needs, except a ticket.

    A client gets PEERNODE_HOME only if it is set here, because it would hide the daemon of the system's service.
    """
    check_secret_files(parsed)
    is_daemon = parsed.info_name == "run"
    options = [variable for name, variable in variables_in_use(parsed).items() if name != "ticket"]
    names = ("PATH", *(options if is_daemon else CLIENT_VARIABLES))
    home = {"PEERNODE_HOME": daemon_registry.home()} if is_daemon or path_variable("PEERNODE_HOME") else {}
    inherited = {name: os.environ[name] for name in names if os.environ.get(name)}
    return {**home, **inherited, **({} if is_daemon else {OWN_SOCKET_VARIABLE: 1})}


def check_secret_files(parsed: click.Context) -> None:
    """Refuse a secret in place of its file, which the unit would publish, and a login that the unit would omit."""
    files = (
        {f"--{parameter.replace('_', '-')}": parsed.params[parameter] for parameter in SECRET_FILE_PARAMETERS}
        if parsed.info_name == "run"
        else {PASSWORD_FILE_VARIABLE: password_file()}
    )
    for name, file in files.items():
        if file is not None and not (os.path.lexists(file) or str(file).startswith(("/", "~/"))):
            raise click.UsageError(
                f"{name} names no file, so it may be the secret itself, and all users can read a unit file; "
                "create the file first, or give its absolute path"
            )


def daemon_settings(options: dict[str, Any]) -> str:
    """Return the systemd settings for `run`."""
    if options["socket"] is None:
        needs_directory = options["socket_group"] is not None
    else:
        needs_directory = Path(options["socket"]).parent == socket_group.DIRECTORY
    return (
        f"{DAEMON_SETTINGS}\n{SHARED_SOCKET_SETTINGS}" if needs_directory and os.getuid() else DAEMON_SETTINGS
    )


def client_settings(words: tuple[str, ...], options: dict[str, Any]) -> str:
    """Return the systemd settings for a client command.

    Exit code 2 (invalid usage) prevents a restart, except for commands that pass on the exit code of their child
    process. After an error that can pass, the command exits with another code; see cli/supervision.py.
    """
    settings = [CLIENT_SETTINGS]
    if words[0] == "lock" or (
        words[0] in ("register", "sql") and "--" in words[:-1] and "tables" not in options
    ):
        settings.append(f"SuccessExitStatus={128 + signal.SIGTERM}")  # CMD was stopped together with the unit
    else:
        settings.append("RestartPreventExitStatus=2")
    if wait_ms := options.get("stop_timeout") or options.get("drain"):
        settings.append(f"TimeoutStopSec={math.ceil(wait_ms / 1000) + STOP_MARGIN_S}")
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
        return parsed


def own_command() -> tuple[str, ...]:
    """Return the command that runs peernode. It outlasts the move of a virtual environment to a newer Python."""
    python = Path(sys.executable)
    if sys.prefix != sys.base_prefix and python.name.startswith("python3."):
        python = python.with_name("python3")
    return str(python), "-P", "-m", "peernode"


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
