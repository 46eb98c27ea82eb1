"""Establishes an order between events in different processes, where the daemon does not promise one."""

import os
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from peernode.client import Client

from ...waiting import wait_until
from .daemons import Daemon

ROUNDING_MS = 3
"""Covers the rounding of two clock corrections and of a timestamp to whole milliseconds."""


@contextmanager
def paused(pid: int) -> Iterator[None]:
    """Stop a child process for the duration of the block, so that it sees all of the block's effects together."""
    os.kill(pid, signal.SIGSTOP)
    try:
        os.waitpid(pid, os.WUNTRACED)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def await_keyspaces(daemons: Iterable[Daemon], *names: str) -> None:
    """Wait until the daemons know the keyspaces. Creating a keyspace waits only one second for other members."""
    for daemon in daemons:
        with daemon.connect() as node:
            wait_until(
                lambda node=node: set(names) <= {it["name"] for it in node.keyspaces()},
                what=f"{daemon.name} to know {names}",
            )


def await_first_syncs(*daemons: Daemon) -> None:
    """Wait until each daemon has a peer and has synced in this run.

    Between its first link and that sync, even a founder refuses logins and new users as `unavailable`.
    """

    def has_synced(node: Client) -> bool:
        return node.status()["links"] > 0 and isinstance(node.call_many([("user.list", {})])[0], list)

    for daemon in daemons:
        with daemon.connect() as node:
            wait_until(lambda node=node: has_synced(node), what=f"the first sync of {daemon.name}")


def await_in_sync(daemon: Daemon) -> None:
    """Wait until the daemon reports that it has the same writes as its peers."""
    with daemon.connect() as node:
        wait_until(lambda: node.sync_status()["in_sync"], what=f"{daemon.name} to be in sync")


def await_later_time(node: Client, *, than: Client) -> None:
    """Wait until the cluster time of `node` has passed the present cluster time of `than`.

    Nodes estimate the cluster time from round trips, so on a busy host they differ by more than a write takes.
    """

    def time_ms(client: Client) -> float:
        return client.status()["clock"]["correction_ms"] + 1000 * time.time()

    passed_ms = time_ms(than) + ROUNDING_MS
    wait_until(lambda: time_ms(node) > passed_ms, what="a later cluster time")
