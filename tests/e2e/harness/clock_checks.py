"""Waits for daemons with wrong clocks, and lists their keys."""

from peernode.client import PeernodeError

from ...waiting import wait_until
from .daemons import Daemon

HOUR_S, DAY_S = 3600, 86_400


def clock_of(node: Daemon) -> dict:
    with node.connect() as client:
        return client.status()["clock"]


def await_clocks(*nodes: Daemon) -> None:
    wait_until(lambda: all(len(clock_of(node)["offsets_ms"]) >= len(nodes) - 1 for node in nodes))


def await_right_time(*nodes: Daemon) -> None:
    wait_until(lambda: not any(clock_of(node)["suspect"] for node in nodes))


def contents(node: Daemon) -> dict | None:
    """Return the value and the timestamp of each key, or None while the node cannot list them."""
    with node.connect() as client:
        try:
            return {item.key: (item.value, item.modified_ms) for item in client.scan("")}
        except PeernodeError:
            return None
