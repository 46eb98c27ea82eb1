"""Calls through a tunnel, as the user of a client ticket."""

from typing import Any

from msgspec.structs import replace

import peernode
from peernode.client.tunnel.client_certificate import read_ticket

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon


def through(created: dict[str, Any], *members: Daemon) -> str:
    """Return a ticket that lists only the addresses of `members`."""
    return replace(read_ticket(created["ticket"]), addresses=tuple(it.address for it in members)).text()


def whoami(ticket: str) -> str:
    with peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S) as client:
        return str(client.call("auth.whoami")["user"])
