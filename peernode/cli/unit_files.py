"""Installs and removes the unit that `peernode service` has made, and starts and stops it with systemctl."""

import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from peernode.protocol.identity import tickets

from ..client.errors import NotFound, PeernodeError, TimedOut
from ..client.tunnel.private_files import write_atomically
from ..system.service_manager import Stage

DIRECTORY = Path("/etc/systemd/system")
HEADER_START = b"# Save as "
"""The first words of every unit that `peernode service` makes. No other unit is ever replaced."""
POLL_S = 0.25
SETTLE_S = 1.0
"""How long a unit's command must keep running before it counts as started.

This leaves time for a child process of the command to fail at startup.
"""
LOG_LINES_SHOWN = 8


def ticket_file(name: str) -> Path:
    """Return the path of the `EnvironmentFile=` that holds a unit's ticket.

    `Environment=` is not used, because all users can read it, even if it is set in a private drop-in file.
    """
    return DIRECTORY / f"{name}.env"


def install(name: str, unit: str, ticket: str | None) -> None:
    """Save a systemd unit and its join ticket, and enable it. Raises `PeernodeError` or `OSError`."""
    file = DIRECTORY / f"{name}.service"
    if ticket is not None and not isinstance(parsed := tickets.parse(ticket), tickets.Ticket):
        raise PeernodeError(parsed.message, code="invalid", hint=parsed.hint)
    _check_changeable(file, "--install", "without --install, the command prints a unit for this user")
    if ticket is not None:
        write_atomically(ticket_file(name), os.fsencode(f"PEERNODE_TICKET={shlex.quote(ticket)}\n"))
    write_atomically(file, os.fsencode(unit))
    file.chmod(0o644)
    _systemctl(name, "enable", file.name)


def start(name: str, wait_s: float, log: Callable[[str], None]) -> None:
    """Restart a systemd unit, and wait until its command runs.

    Raises `PeernodeError` if it fails, or is still waiting. If the command has not said why, the end of its journal
    goes to `log`. The unit stays installed in any case.
    """
    began = f"@{time.time():.6f}"
    state = _await_start(name, time.monotonic() + wait_s)
    stage, _, why = state.get("StatusText", "").partition(": ")
    if stage == Stage.RUNNING and not _has_exited(state):
        log(f"{name} is {stage}: {why}".removesuffix(": "))
        return
    is_waiting = stage != Stage.FAILED and not _has_exited(state)
    if stage != Stage.FAILED:
        for line in _journal(name, began):
            log(line)
    outlook = "is installed" if state.get("ActiveState") == "failed" else "is installed and keeps trying"
    hint = f"the unit {outlook}; see: journalctl -u {name}; to remove it, repeat this with --uninstall"
    if is_waiting:
        raise TimedOut(
            f"{name} has not started within {wait_s:g} s: {why or 'it has not reported yet'}", hint=hint
        )
    if stage != Stage.FAILED:
        why = f"its command has ended with the status {state.get('ExecMainStatus')}"
    raise PeernodeError(f"{name} has failed: {why}", hint=hint)


def _await_start(name: str, deadline_s: float) -> dict[str, str]:
    """Restart a systemd unit. Return its properties once it runs or has failed, or at the deadline."""
    try:
        _systemctl(name, "restart", f"{name}.service", timeout_s=deadline_s - time.monotonic())
    except subprocess.TimeoutExpired:  # systemd continues, and may still be stopping the previous command
        return {}
    except PeernodeError:
        if (state := _properties(name)).get("StatusText", "").startswith(Stage.FAILED):
            return state
        raise
    running_since_s: dict[str | None, float] = {}
    while True:
        state, now_s = _properties(name), time.monotonic()
        stage = state.get("StatusText", "").partition(": ")[0]
        if stage == Stage.FAILED or _has_exited(state):
            return state
        if stage == Stage.RUNNING:
            if now_s >= running_since_s.setdefault(state.get("ExecMainPID"), now_s) + SETTLE_S:
                return state
        elif now_s >= deadline_s:
            return state
        time.sleep(POLL_S)


def _properties(name: str) -> dict[str, str]:
    names = "--property=ActiveState,SubState,StatusText,ExecMainPID,ExecMainStatus"
    lines = _systemctl(name, "show", names, f"{name}.service").splitlines()
    return {key: value for key, _, value in (line.partition("=") for line in lines)}


def _has_exited(state: dict[str, str]) -> bool:
    return state.get("SubState", "").startswith(("auto-restart", "dead", "failed"))


def _journal(name: str, since: str) -> list[str]:
    options = (f"--unit={name}.service", f"--since={since}", "--output=cat", "--quiet")
    with suppress(OSError):
        done = subprocess.run(("journalctl", *options), capture_output=True, check=False)
        return done.stdout.decode(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
    return []


def command_of(name: str) -> tuple[tuple[str, ...], str]:
    """Return the arguments that a systemd unit gives to peernode, or none if unknown, and its working directory."""
    with suppress(FileNotFoundError):
        unit = (DIRECTORY / f"{name}.service").read_bytes().replace(b"%%", b"%")
        pattern = rb"(?ms)^ExecStart=[^\n]*? -m peernode ([^\n]*)$.*^WorkingDirectory=-?([^\n]*)"
        if unit.startswith(HEADER_START) and (found := re.search(pattern, unit)):
            words = (word.strip(b'"') for word in re.findall(rb'"[^"]*"|\S+', found[1].replace(b"$$", b"$")))
            plain = (
                re.sub(rb"\\x([0-9a-f]{2})", lambda code: bytes([int(code[1], 16)]), word) for word in words
            )
            return tuple(map(os.fsdecode, plain)), os.fsdecode(found[2])
    return (), "/"


def uninstall(name: str) -> None:
    """Stop, disable and remove a systemd unit, with its join ticket. Raises `PeernodeError` or `OSError`."""
    file = DIRECTORY / f"{name}.service"
    if not os.path.lexists(file):
        raise NotFound(f"{file} does not exist", hint="give the same arguments as for --install, or --unit")
    _check_changeable(file, "--uninstall", "try sudo")
    _systemctl(name, "disable", "--now", file.name)
    with suppress(PeernodeError):  # it fails if systemd has already forgotten the unit
        _systemctl(name, "reset-failed", file.name)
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


def _systemctl(name: str, action: str, *arguments: str, timeout_s: float | None = None) -> str:
    command = ("systemctl", action, *arguments)
    done = subprocess.run(
        command, capture_output=True, text=True, errors="replace", timeout=timeout_s, check=False
    )
    if done.returncode != 0:
        why = done.stderr.partition("\n")[0]
        raise PeernodeError(f"systemctl {action} failed: {why}", hint=f"see: journalctl -u {name}")
    return done.stdout
