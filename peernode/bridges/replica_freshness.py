"""Checks whether the local daemon's replica is current enough to represent the whole cluster."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from ..client import Client, NotAllowed, PeernodeError
from ..responses import NO_MEMBER, LeafStatus, SyncPeer, SyncStatus

CATCH_UP_S = 2.0
"""How long to wait for a daemon to catch up with its peers, and for a running bridge to make progress."""
SILENT_MEMBER_S = 5.0
"""The extra time allowed for `sync.status`, because a leaf's daemon first waits for the member that it links to."""
POLL_S = 0.05
CATCHING_UP = "this node is still catching up with the cluster"


def staleness_reasons(node: Client) -> list[str]:
    """Return the reasons why the daemon may lack other members' writes, after waiting briefly for it."""
    return _await_none(lambda: list(filter(None, map(_staleness_reason, sync_status_of(node)["peers"]))))


def becomes_current(node: Client) -> bool:
    """Wait up to `CATCH_UP_S` until the daemon is current and not behind a live peer. Return False on timeout.

    A single check would fail too often, because every write in transit leaves the daemon behind for a moment.
    """
    return not _await_none(lambda: node.status()["completeness"] != "current" or is_catching_up(node))


def sync_status_of(node: Client) -> SyncStatus:
    """Call `sync.status`, with a timeout that outlasts a leaf's wait for its member."""
    with awaiting_member(node):
        return node.sync_status()


def awaiting_member(node: Client) -> AbstractContextManager[None]:
    """Lengthen the timeout in the block, because a leaf responds late if its member does not answer."""
    return using_timeout(node, node.timeout_s + SILENT_MEMBER_S)


@contextmanager
def using_timeout(node: Client, timeout_s: float) -> Iterator[None]:
    """Give the requests of `node` another timeout within the block."""
    usual_s, node.timeout_s = node.timeout_s, timeout_s
    try:
        yield
    finally:
        node.timeout_s = usual_s


def _await_none[T](find_obstacles: Callable[[], T]) -> T:
    """Call `find_obstacles` until its result is false or `CATCH_UP_S` has passed, and return the last result."""
    until_s = time.monotonic() + CATCH_UP_S
    while (obstacles := find_obstacles()) and time.monotonic() <= until_s:
        time.sleep(POLL_S)
    return obstacles


def _staleness_reason(peer: SyncPeer) -> str:
    if peer["state"] == "alive" and peer.get("compared", True):
        return f"this daemon has not received all writes of {peer['name']} yet" if peer["behind"] else ""
    if peer["name"] == NO_MEMBER:
        return "this leaf reaches no member, and the members may have changes that it lacks"
    state = "does not answer" if peer["state"] == "alive" else f"is {peer['state']}"
    return f"the member {peer['name']} {state}, and may have changes that this daemon lacks"


def has_all_writes(node: Client) -> bool:
    """Whether the daemon has compared with every member, and lacks nothing. `sync skip` does not make that true."""
    try:
        return not any(map(_staleness_reason, sync_status_of(node)["peers"]))
    except NotAllowed:
        return False


def is_catching_up(node: Client) -> bool:
    """Whether a reachable member has writes that this daemon lacks."""
    return any(peer["behind"] for peer in sync_status_of(node)["peers"] if peer["state"] == "alive")


def is_half_synced(node: Client, keyspace: str) -> bool:
    """Whether the daemon has received only part of a sync of the keyspace. Every reader of the keyspace may ask."""
    return node.keyspace(keyspace)["half_synced"]


def is_behind(node: Client, *, allows_lag: bool = False) -> bool:
    """Whether the daemon knows that a key which it lacks may merely not have arrived yet.

    A daemon that was restarted or restored cannot tell what it lacks until it has synced. `allows_lag` accepts the
    momentary lag of a busy cluster. The user of a receive-only directory need not be allowed to ask.
    """
    try:
        return node.status()["completeness"] in ("filling", "copied", "behind") or (
            not allows_lag and is_catching_up(node)
        )
    except NotAllowed:
        return False


def require_caught_up(node: Client, *, allows_lag: bool = False) -> None:
    """Raise a retryable PeernodeError if the daemon `is_behind`."""
    if is_behind(node, allows_lag=allows_lag):
        raise PeernodeError(CATCHING_UP, retryable=True)


def reaches_majority(node: Client) -> bool:
    """Whether more than half of the members, this one included, are alive. A leaf needs a link to a member."""
    if uplink := uplink_of(node):
        return uplink["member"] is not None
    states = [member["state"] for member in node.roster() if member["state"] != "left"]
    return 2 * states.count("alive") > len(states)


def leaf_doubts(node: Client) -> list[str]:
    """Return why a leaf's keys may differ from the cluster's, or nothing on a member.

    A leaf sees no status reports of other nodes' `files` and `sql` commands, so the agreement of its own reports
    proves nothing about the cluster.
    """
    return sync_status_of(node).get("reasons", []) if uplink_of(node) else []


def uplink_of(node: Client) -> LeafStatus | None:
    """Return the state of a leaf's link, or None on a member and for a user who may not read the status."""
    try:
        return node.status().get("leaf")
    except NotAllowed:
        return None


def keys_only_here(node: Client, keyspace: str) -> int:
    """Count the keys of a keyspace that no other node holds, after waiting briefly. A sole member has none."""

    def unconfirmed() -> Iterator[tuple[bytes, str]]:
        page: dict[str, Any] = {"next": None}
        while True:
            page = node.call("sync.keys", keyspace=keyspace, after=page["next"])
            lacking = (item for item in page["items"] if not item["holders"] and item["state"] != "synced")
            yield from ((item["key"], item["version"]) for item in lacking)
            if page["next"] is None:
                return

    first = set(unconfirmed())
    return len(_await_none(lambda: first and first.intersection(unconfirmed())))
