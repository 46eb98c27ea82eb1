"""Keeps the files through which clients on this machine find a running daemon: its registration and its socket."""

import socket
from contextlib import suppress
from pathlib import Path

from ..system import daemon_registry, pytest_run
from .console import print_notice
from .local_socket import restore_socket


def register(registration: daemon_registry.Registration) -> None:
    """Make the daemon discoverable by clients on this machine, or tell the operator why it is not."""
    pytest_run.add_cluster(registration.cluster_id)
    try:
        daemon_registry.register(registration)
    except OSError as error:
        why = f"{error.filename}: {error.strerror}" if error.filename else error
        print_notice(
            "this node cannot be registered for local discovery, "
            f"so clients must use --socket {registration.socket}: {why}"
        )


def restore_runtime_files(
    registration: daemon_registry.Registration, group: int | None
) -> socket.socket | None:
    """Recreate the daemon's registration file and Unix socket if a cleaner of /tmp or /run has deleted them,
    or if the disk had no space for them.

    Returns the new listening socket, or None if none was created.
    """
    path = Path(registration.socket)
    with suppress(OSError):  # the caller retries periodically
        if Path(registration.data_dir, "lock").exists():  # otherwise the whole node is being deleted
            if not daemon_registry.is_registered(registration):
                daemon_registry.register(registration)
            return restore_socket(path, group)
    return None


def register_moved(registration: daemon_registry.Registration, address: str) -> None:
    """Update the registration after the address of this machine has changed."""
    with suppress(OSError):  # a failure only makes the hints of other local daemons stale
        daemon_registry.register(registration._replace(address=address))
