"""Warns a user who is about to create a cluster but probably wants an existing node on this machine."""

import os
import sys
from contextlib import suppress
from pathlib import Path

from ..net.address import DEFAULT_PORT
from ..run_options import RunOptions
from ..runtime.data_dir import members_in
from ..system import daemon_registry
from ..system.socket_group import ACCESS_HINT, shared_daemons, user_at_port
from .console import print_notice
from .fatal_errors import StartError


def confirm_second_cluster(options: RunOptions) -> None:
    """Raise `StartError` if another user's daemon has the default port, unless a second cluster is intended."""
    is_intended = options.listen is not None or options.data_dir is not None or options.cluster != "dev"
    if is_intended or (owner := user_at_port(DEFAULT_PORT)) is None:
        return
    why = (
        f"a daemon of the user {owner} runs on this machine, at port {DEFAULT_PORT}; "
        "this command would create a second cluster"
    )
    hint = (
        "you have access to that daemon, and all commands find it automatically"
        if shared_daemons()
        else ACCESS_HINT.format(owner=owner)
    )
    if has_terminal():
        print_notice(why, f"hint: {hint}", "create a second cluster anyway? [y/N]")
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    name = "" if options.name is None else f" --name {options.name}"
    raise StartError(why, f"{hint}; to create your own cluster, first run: peernode init{name}", code=7)


def has_terminal() -> bool:
    """Return whether the process can prompt on a terminal. A background job would be stopped if it tried."""
    with suppress(OSError):
        return sys.stderr.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


def suggest_existing_nodes(
    options: RunOptions, path: Path, others: list[daemon_registry.Registration]
) -> None:
    """Print how to join another daemon on this machine, or how to start a node that has a data directory on it."""
    for other in others:
        if other.cluster == options.cluster:
            print_notice(
                f"hint: {other.name} runs on this machine too; to join it instead: "
                f"peernode run --seed {other.address}"
            )
            return
    stopped = [name for name in members_in(path.parent) if name != path.name]
    if stopped and options.name is None and options.data_dir is None:
        print_notice(
            f"hint: {', '.join(stopped)} ran on this machine before; "
            f"to start it instead: peernode run --name {stopped[0]}"
        )
