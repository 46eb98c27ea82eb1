"""Checks whether the local daemon's replica is current enough to represent the whole cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from ..client import Client, NotAllowed, PeernodeError
from ..responses import SyncPeer

CATCH_UP_S = 2.0
"""How long to wait for a daemon to catch up with its peers, and for a running bridge to make progress."""
POLL_S = 0.05
CATCHING_UP = "this node is still catching up with the cluster"

T = TypeVar("T")


def staleness_reasons(node: Client) -> list[str]:
    """Return the reasons why the daemon may lack other members' writes, after waiting briefly for it."""
    return _await_none(lambda: list(filter(None, map(_staleness_reason, node.sync_status()["peers"]))))


def becomes_current(node: Client) -> bool:
    """Wait up to `CATCH_UP_S` until the daemon is current and not behind a live peer. Return False on timeout.

    A single check would fail too often, because every write in transit leaves the daemon behind for a moment.
    """
    return not _await_none(
        lambda: node.status().get("completeness", "current") != "current" or is_catching_up(node)
    )


def _await_none(find_obstacles: Callable[[], T]) -> T:
    """Call `find_obstacles` until its result is false or `CATCH_UP_S` has passed, and return the last result."""
    until_s = time.monotonic() + CATCH_UP_S
    while (obstacles := find_obstacles()) and time.monotonic() <= until_s:
        time.sleep(POLL_S)
    return obstacles


def _staleness_reason(peer: SyncPeer) -> str:
    if peer["state"] == "alive" and peer.get("compared", True):
        return f"this daemon has not received all writes of {peer['name']} yet" if peer["behind"] else ""
    state = "does not answer" if peer["state"] == "alive" else f"is {peer['state']}"
    return f"the member {peer['name']} {state}, and may have changes that this daemon lacks"


def has_all_writes(node: Client) -> bool:
    """Whether the daemon has compared with every member, and lacks nothing. `sync skip` does not make that true."""
    try:
        return not any(map(_staleness_reason, node.sync_status()["peers"]))
    except NotAllowed:
        return False


def is_catching_up(node: Client) -> bool:
    """Whether a reachable member has writes that this daemon lacks."""
    return any(peer["behind"] for peer in node.sync_status()["peers"] if peer["state"] == "alive")


def is_half_synced(node: Client, keyspace: str) -> bool:
    """Whether the daemon has received only part of a sync of the keyspace. Every reader of the keyspace may ask."""
    return bool(node.keyspace(keyspace).get("half_synced"))


def is_behind(node: Client, *, allows_lag: bool = False) -> bool:
    """Whether the daemon knows that a key which it lacks may merely not have arrived yet.

    A daemon that was restarted or restored cannot tell what it lacks until it has synced. `allows_lag` accepts the
    momentary lag of a busy cluster. The user of a receive-only directory need not be allowed to ask.
    """
    try:
        return node.status().get("completeness") in ("filling", "copied", "behind") or (
            not allows_lag and is_catching_up(node)
        )
    except NotAllowed:
        return False


def require_caught_up(node: Client, *, allows_lag: bool = False) -> None:
    """Raise a retryable PeernodeError if the daemon `is_behind`."""
    if is_behind(node, allows_lag=allows_lag):
        raise PeernodeError(CATCHING_UP, retryable=True)


def reaches_majority(node: Client) -> bool:
    """Whether more than half of the members, this one included, are alive."""
    states = [member["state"] for member in node.members() if member["state"] != "left"]
    return 2 * states.count("alive") > len(states)
