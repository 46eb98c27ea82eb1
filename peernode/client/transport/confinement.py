"""Keeps an application's tests away from all nodes that they have not started, if they use the pytest plugin."""

import socket
import sys
from pathlib import Path
from types import CodeType, FrameType

from ...system import daemon_registry, pytest_run
from ..errors import NoDaemon, final_no_daemon

PLUGIN = "peernode.pytest_plugin"

early_targets: set[str] = set()
"""What clients have connected to, or were refused, while pytest ran without the plugin. It then stops the run."""


def check_connection(sock: socket.socket, path: Path) -> None:
    """Close a new connection to `path` and raise `NoDaemon`, if the tests must not use that daemon."""
    pid, _ = daemon_registry.peer_credentials(sock) or (0, 0)
    what = f"the daemon at {path}"
    if (error := _check_early(what)) is None and is_foreign(pid):
        error = foreign_error(what)
        # A node that has just been killed can no longer prove anything. The id 0 is that of another container.
        error.retryable = pid != 0 and daemon_registry.process_started(pid) is None
    if error is not None:
        sock.close()
        raise error


def check_ticket_cluster(cluster_id: bytes) -> None:
    """Raise `NoDaemon` if the tests must not use a ticket of this cluster."""
    what = "the cluster of this ticket"
    if (error := _check_early(what)) is not None:
        raise error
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


def _check_early(what: str) -> NoDaemon | None:
    """Note a connection that precedes the plugin. Return an error if a module that enables it is being imported."""
    if "_pytest" not in sys.modules or pytest_run.is_active():
        return None
    early_targets.add(what)
    frame: FrameType | None
    for frame in sys._current_frames().values():
        while frame is not None:
            if _enables_plugin(frame.f_code):
                return final_no_daemon(too_early_text(what))
            frame = frame.f_back
    return None


def _enables_plugin(code: CodeType) -> bool:
    return "pytest_plugins" in code.co_names and any(
        PLUGIN in (constant if isinstance(constant, tuple) else [constant]) for constant in code.co_consts
    )
