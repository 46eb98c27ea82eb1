"""Selects the local daemon to connect to: by socket path, by name, or the only one that is running."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from ...system import daemon_registry
from ...system.socket_group import ACCESS_HINT, foreign_owner, shared_daemons
from ...text.file_names import path_variable, read_variable
from ..errors import NoDaemon


def find_socket(
    socket: str | Path | None = None,
    *,
    node: str | None = None,
    cluster: str | None = None,
    note: Callable[[str], None] = lambda text: None,
) -> Path:
    """Return the socket path of the local daemon that the arguments or the environment select.

    If there are several candidates, `note` is called with a message about the choice. Raises `NoDaemon`, listing
    any running daemons, if none matches.
    """
    if socket is not None:
        return Path(socket)
    if node is None and cluster is None and (from_env := path_variable("PEERNODE_SOCKET")):
        return Path(from_env)
    name_source = ""
    if node is None and (from_env := read_variable("PEERNODE_NODE")):
        node, name_source = from_env.lower(), " (the name comes from PEERNODE_NODE)"
    daemons = [daemon for daemon in daemon_registry.reachable_daemons() if cluster in (None, daemon.cluster)]
    is_running = any(node in (None, daemon.name) for daemon in daemons)
    if not is_running and (cluster is not None or not daemon_registry.has_chosen_home(node)):
        daemons += [daemon for daemon in shared_daemons() if cluster in (None, daemon.cluster)]
    if node is not None:
        return _by_name(daemons, node, note, name_source)
    if not daemons and (names := daemon_registry.starting_nodes()):
        text = f"{', '.join(names)} is not ready yet: it is still joining its cluster or loading its data"
        raise NoDaemon(text, hint="the daemon's log shows what it is waiting for")
    if not daemons:
        where = f" in cluster {cluster}" if cluster else ""
        raise no_daemon_error(f"no daemon is running on this machine{where}")
    if len(daemons) > 1:
        chosen_cluster = daemons[0].cluster
        names = [
            other.name if other.cluster == chosen_cluster else f"{other.name} of {other.cluster}"
            for other in daemons[1:]
        ]
        others = ", ".join(names)
        note(f"using node {daemons[0].name} (others: {others}); choose with --node")
    if os.getuid() != 0 and (
        shared := {registration.socket for registration in shared_daemons()}
        - {registration.socket for registration in daemons}
    ):
        note(
            f"using your own node {daemons[0].name}; to use another user's node, add: --socket {min(shared)}"
        )
    return Path(daemons[0].socket)


def _by_name(
    daemons: list[daemon_registry.Registration], node: str, note: Callable[[str], None], name_source: str
) -> Path:
    if matches := [daemon for daemon in daemons if daemon.name == node]:
        first, *rest = (daemon.cluster for daemon in matches)
        if rest:
            note(
                f"using node {node} of cluster {first} (others: {', '.join(rest)}); choose with --cluster or --socket"
            )
        return Path(matches[0].socket)
    text = f"no daemon named {node} is running on this machine{name_source}"
    others = ", ".join(daemon.name for daemon in daemons)
    raise NoDaemon(text, hint=f"daemons running here: {others}") if others else no_daemon_error(text)


def no_daemon_error(text: str) -> NoDaemon:
    """Return the error for a missing daemon, with a hint to start one or to use another user's.

    If another user runs a daemon, starting a second one would create a separate cluster, so the hint explains how
    to get access instead.
    """
    is_own_environment = os.getuid() == 0 and "PEERNODE_HOME" in os.environ
    if is_own_environment or (owner := foreign_owner()) is None:
        return NoDaemon(text, hint="start one with: peernode run")
    hint = (
        f"run commands as that user: sudo -u {owner} peernode ..."
        if os.getuid() == 0
        else ACCESS_HINT.format(owner=owner)
    )
    return NoDaemon(f"{text} for this user, but the user {owner} is running one", hint=hint)
