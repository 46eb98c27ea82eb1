"""How the backends for frameworks find their daemon, by the URL `peernode://[NODE][/KEYSPACE]`, and wait for it."""

import time
from collections.abc import Callable
from functools import cache
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from ..system.boot_clock import monotonic_s
from .blocking import Client
from .connect import connect_sync
from .errors import PeernodeError
from .transport.reconnect import RECONNECT_INTERVAL_S

OUTAGE_WAIT_S = 3.0
"""For how long a call is repeated. A restart of the daemon takes less."""


class Location(NamedTuple):
    """A lazy client, which all users of its daemon in this process share, and the keyspace of a URL."""

    node: Client
    keyspace: str


def locate(url: str, default_keyspace: str, near: int | None = None) -> Location:
    """Parse a URL. Without a node, the daemon is found as by `connect_sync`. Raises `PeernodeError`."""
    parts = urlsplit(url or "peernode://")
    if parts.scheme != "peernode" or parts.query or "@" in parts.netloc or ":" in parts.netloc:
        hint = "for a socket or a login, set PEERNODE_SOCKET or PEERNODE_PASSWORD_FILE"
        raise PeernodeError(
            "the URL must have the form peernode://[NODE][/KEYSPACE]", code="invalid", hint=hint
        )
    return Location(shared_client(parts.netloc, near), unquote(parts.path).strip("/") or default_keyspace)


@cache
def shared_client(node: str, near: int | None) -> Client:
    return connect_sync(node=node or None, lazy=True, near=near)


def patiently[T](call: Callable[[], T]) -> T:
    """Make a call that may safely be repeated, and repeat it during a short outage."""
    deadline_s = monotonic_s() + OUTAGE_WAIT_S
    while True:
        try:
            return call()
        except PeernodeError as error:
            if not error.retryable or monotonic_s() >= deadline_s:
                raise
        time.sleep(RECONNECT_INTERVAL_S)
