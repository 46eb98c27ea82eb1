"""Makes systemd restart a long-running command after a temporary error.

At a terminal, a missing directory or program is a usage error, and the command exits with code 2. Under systemd, the
directory or program may still appear, for example later in the boot. The units that any release has written do not
restart after code 2, so a service exits with `EXIT_RETRY` instead.
"""

import signal
import time
from itertools import takewhile

import click

from ..system.service_manager import EXIT_RETRY, is_service

EXIT_USAGE = 2
RETRY_PAUSE_S = 8.0
"""The pause before a service exits with a temporary error. Faster restarts would keep a small machine busy."""
ENDLESS_COMMANDS = ("run", "watch", "register", "lock", "subscribe", "reply", "tunnel")
ENDLESS_SUBCOMMANDS = (["sql", "keep"], ["sql", "sync"], ["members", "watch"])
FINITE_FILES_COMMANDS = {"status", "verify", "history", "recover"}


def exit_code_for_unit(arguments: list[str], code: int) -> int:
    """Return the exit code for an error that may be temporary. If systemd is to restart the command, pause first."""
    if code != EXIT_USAGE or not is_service() or not is_long_running(arguments):
        return code
    if arguments[0] != "run":  # the boot waits for the daemon's start
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(RETRY_PAUSE_S)
    return EXIT_RETRY


def is_long_running(arguments: list[str]) -> bool:
    """Return whether a command line is of the kind that `peernode service` writes into a unit."""
    if arguments[:1] == ["files"]:
        before_options = list(takewhile(lambda word: not word.startswith("-"), arguments))
        return FINITE_FILES_COMMANDS.isdisjoint(before_options)
    return arguments[:2] in ENDLESS_SUBCOMMANDS or any(word in ENDLESS_COMMANDS for word in arguments[:1])


def is_about_a_file(error: click.ClickException) -> bool:
    """Return whether a usage error depends on the state of the disk, and not only on the command line."""
    parameter = error.param if type(error) is click.BadParameter else None
    is_path = parameter is not None and isinstance(parameter.type, click.Path)
    return is_path or isinstance(error.__context__, OSError)
