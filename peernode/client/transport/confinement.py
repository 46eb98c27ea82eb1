"""Keeps an application's tests away from all nodes that they have not started, if they use the pytest plugin."""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from types import CodeType, FrameType

from ...system import daemon_registry, pytest_run
from ..errors import NoDaemon, final_no_daemon

PLUGIN = "peernode.pytest_plugin"

refused_early: set[str] = set()
"""What clients were refused before the plugin was loaded. It then stops the run, since a lazy client hides errors."""


def check_connection(sock: socket.socket, path: Path) -> None:
    """Close a new connection to `path` and raise `NoDaemon`, if the tests must not use that daemon."""
    pid, _ = daemon_registry.peer_credentials(sock) or (0, 0)
    what = f"the daemon at {path}"
    if _is_plugin_late():
        error = _refuse_early(what)
    elif is_foreign(pid):
        error = foreign_error(what)
        # A node that has just been killed can no longer prove anything. The id 0 is that of another container.
        error.retryable = pid != 0 and daemon_registry.process_started(pid) is None
    else:
        return
    sock.close()
    raise error


def check_ticket_cluster(cluster_id: bytes) -> None:
    """Raise `NoDaemon` if the tests must not use a ticket of this cluster."""
    what = "the cluster of this ticket"
    if _is_plugin_late():
        raise _refuse_early(what)
    if pytest_run.is_active() and not pytest_run.has_cluster(cluster_id.hex()):
        raise foreign_error(what)


def is_foreign(pid: int) -> bool:
    """Return whether this process runs under the plugin, and the process `pid` does not belong to the same run."""
    return pytest_run.is_active() and not pytest_run.has_process(pid)


def foreign_error(what: str) -> NoDaemon:
    return final_no_daemon(
        f"{PLUGIN} refuses {what}, because the tests have not started it",
        hint="in tests, name no socket or ticket, or take them from the fixtures, and set no PEERNODE_ variables",
    )


def too_early_text(what: str) -> str:
    return f"a client connected to {what} before {PLUGIN} was loaded. Add `-p {PLUGIN}` to pytest's addopts."


def _refuse_early(what: str) -> NoDaemon:
    refused_early.add(what)
    return final_no_daemon(too_early_text(what))


def _is_plugin_late() -> bool:
    """Return whether pytest is importing a module that enables the plugin, which it loads only afterwards."""
    if "_pytest" not in sys.modules or pytest_run.is_active():
        return False
    frame: FrameType | None
    for frame in sys._current_frames().values():
        while frame is not None:
            if _enables_plugin(frame.f_code):
                return True
            frame = frame.f_back
    return False


def _enables_plugin(code: CodeType) -> bool:
    return "pytest_plugins" in code.co_names and any(
        PLUGIN in (constant if isinstance(constant, tuple) else [constant]) for constant in code.co_consts
    )
