"""Installs and removes the unit that `peernode service` has made, and starts and stops it with systemctl."""

from __future__ import annotations

import os
import shlex
import subprocess
from pathlib import Path

from peernode.protocol.identity import tickets

from ..client.errors import NotFound, PeernodeError
from ..client.tunnel.private_files import write_atomically

DIRECTORY = Path("/etc/systemd/system")
HEADER_START = b"# Save as "
"""The first words of every unit that `peernode service` makes. No other unit is ever replaced."""


def ticket_file(name: str) -> Path:
    """Return the path of the `EnvironmentFile=` that holds a unit's ticket.

    `Environment=` is not used, because all users can read it, even if it is set in a private drop-in file.
    """
    return DIRECTORY / f"{name}.env"


def install(name: str, unit: str, ticket: str | None) -> None:
    """Save a unit and its ticket, enable it, and wait until it has started. Raises `PeernodeError` or `OSError`."""
    file = DIRECTORY / f"{name}.service"
    if ticket is not None and not isinstance(parsed := tickets.parse(ticket), tickets.Ticket):
        raise PeernodeError(parsed.message, code="invalid", hint=parsed.hint)
    _check_changeable(file, "--install", "without --install, the command prints a unit for this user")
    if ticket is not None:
        write_atomically(ticket_file(name), os.fsencode(f"PEERNODE_TICKET={shlex.quote(ticket)}\n"))
    write_atomically(file, os.fsencode(unit))
    file.chmod(0o644)
    _systemctl(name, "enable", file.name)
    _systemctl(name, "restart", file.name)


def uninstall(name: str) -> None:
    """Stop and disable a unit, and remove it with its ticket. Raises `PeernodeError` or `OSError`."""
    file = DIRECTORY / f"{name}.service"
    if not os.path.lexists(file):
        raise NotFound(f"{file} does not exist", hint="give the same arguments as for --install, or --unit")
    _check_changeable(file, "--uninstall", "try sudo")
    _systemctl(name, "disable", "--now", file.name)
    ticket_file(name).unlink(missing_ok=True)
    file.unlink()
    _systemctl(name, "daemon-reload")


def _check_changeable(file: Path, option: str, advice: str) -> None:
    if not os.access(DIRECTORY, os.W_OK):
        raise PeernodeError(
            f"{option} cannot write to {DIRECTORY}", hint=f"it needs systemd and root; {advice}"
        )
    if os.path.lexists(file) and not file.read_bytes().startswith(HEADER_START):
        raise PeernodeError(
            f"{file} exists, and was not made by `peernode service`",
            hint="remove it, or choose another name with --unit",
        )


def _systemctl(name: str, action: str, *arguments: str) -> None:
    done = subprocess.run(("systemctl", action, *arguments), capture_output=True, text=True, check=False)
    if done.returncode != 0:
        why = done.stderr.partition("\n")[0]
        raise PeernodeError(f"systemctl {action} failed: {why}", hint=f"see: journalctl -u {name}")
