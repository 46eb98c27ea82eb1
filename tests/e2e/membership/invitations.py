"""Creates and lists tickets."""

from typing import Any

from ..harness.daemons import Daemon

USED_UP = "the ticket is used up"


def invite(daemon: Daemon, ttl_ms: int = 600_000) -> str:
    with daemon.connect() as client:
        return str(client.call("ticket.create", ttl_ms=ttl_ms, uses=1)["ticket"])


def tickets(daemon: Daemon) -> list[dict[str, Any]]:
    with daemon.connect() as client:
        return list(client.call("ticket.list"))
