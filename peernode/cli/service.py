"""service: prints the systemd unit that runs a command as this user would, with this installation and these nodes."""

from __future__ import annotations

import os
import pwd
import re
import sys
from pathlib import Path

import click
from click.core import ParameterSource

from .. import registry
from ..bridges.sync import records
from .common import JSON, OUTPUT, Inheriting
from .output import Output

STAYING = ("run", "watch", "register", "lock", "subscribe", "reply", "tunnel", "files", "sql")
"""The commands that go on until they are ended."""
PLAIN = re.compile(r"[\w@+=:,./-]+", re.ASCII)

DAEMON = """\
Type=notify
TimeoutStartSec=infinity
WatchdogSec=60
Restart=on-failure
RestartPreventExitStatus=2 7"""
"""It is ready when it has joined, however long that takes. Bad options and an expulsion last."""
CLIENT = """\
Type=exec
Restart=always
RestartPreventExitStatus=2
KillMode=mixed"""
"""It ends its CMD by itself."""
UNIT = """\
# Save as /etc/systemd/system/{name}.service, then: systemctl enable --now {name}
# It has only the options that were given to `peernode service`. First end the same command where it runs by hand.
[Unit]
Description={description}
After={after}
StartLimitIntervalSec=0

[Service]
ExecStart={command}
User={user}
Environment={home}
WorkingDirectory=-{folder}
{kind}
RestartSec=2

[Install]
WantedBy=multi-user.target
"""


class Passing(Inheriting):
    """All from the first word that is no option on belongs to the other command, `--` too."""

    allow_interspersed_args = False


@click.command("service", cls=Passing, params=[OUTPUT, JSON])
@click.argument("words", nargs=-1, metavar="[COMMAND [ITS OPTIONS]]")
@click.pass_context
def service(context: click.Context, words: tuple[str, ...], output: str | None) -> None:
    """Print a systemd unit for `run`, or for another command that stays.

    It runs as this user, in this folder, with this PEERNODE_HOME: so it is the node that `run` would start here.

    \b
    peernode service >/etc/systemd/system/peernode.service
    peernode service run --config /etc/peernode.toml
    peernode service files /etc/nginx/sites -- systemctl reload nginx
    peernode service sql keep app.db -- ./serve
    """
    words = words or ("run",)
    check(context, words)
    name = "peernode" if words[0] == "run" else f"peernode-{words[0]}"
    unit = UNIT.format(
        name=name,
        description=name.replace("-", " "),
        after="network.target" if words[0] in ("run", "tunnel") else "peernode.service",
        command=" ".join(quoted(word).replace("$", "$$") for word in (*own_command(), *words)),
        user=user_name(),
        home=quoted(f"PEERNODE_HOME={registry.home()}"),
        folder=working_folder(context),
        kind=DAEMON if words[0] == "run" else CLIENT,
    )
    if (form := Output(output or "table")).is_json:
        form.document({"name": f"{name}.service", "unit": unit})
    else:
        print(unit, end="")


def check(context: click.Context, words: tuple[str, ...]) -> None:
    """Raises what the command would for these words: else that is only found in the journal."""
    root = context.find_root()
    assert isinstance(root.command, click.Group)
    command = root.command.get_command(root, words[0]) if words[0] in STAYING else None
    if command is None:
        raise click.UsageError(
            f"{words[0]!r} is none of the commands that stay: {', '.join(STAYING)}", context
        )
    name, *rest = words
    if isinstance(command, click.Group):
        inner = rest.pop(0) if rest and (name == "sql" or rest[0] in command.commands) else "keep"
        if inner not in ("keep", "sync"):
            raise click.UsageError(f"`{name} {inner}` does not stay", context)
        command = command.commands[inner]
        if any(records.URL.match(word) and records.PASSWORD.search(word) for word in rest):
            raise click.UsageError(
                "all users can read a unit, and so this password: put it into ~/.pgpass", context
            )
    with command.make_context(name, rest, root) as parsed:
        if parsed.get_parameter_source("ticket") is ParameterSource.COMMANDLINE:
            way = (
                "put it into the file of --config"
                if words[0] == "run"
                else "set PEERNODE_TICKET in a drop-in"
            )
            raise click.UsageError(f"all users can read a unit, and so its --ticket: {way}", context)


def own_command() -> tuple[str, ...]:
    return sys.executable, "-P", "-m", "peernode"


def user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def working_folder(context: click.Context) -> str:
    """That setting knows no quotes."""
    folder = str(Path.cwd())
    if not folder.isprintable() or folder != folder.rstrip("\\ "):
        raise click.UsageError("a unit cannot name this folder: call it in another one", context)
    return folder.replace("%", "%%")


def quoted(word: str) -> str:
    """One word of a unit: see "Quoting" in systemd.syntax(7), and "Specifiers" in systemd.unit(5)."""
    if PLAIN.fullmatch(word):
        return word
    escaped = "".join(
        char
        if char.isprintable() and char not in '"\\'
        else "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))
        for char in word
    )
    return '"{}"'.format(escaped.replace("%", "%%"))


COMMANDS = {"service": service}
