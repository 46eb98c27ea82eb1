"""The URL `peernode://[NODE][/KEYSPACE]`, with which a framework's settings name a daemon on this machine."""

from functools import cache
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from .blocking import Client
from .connect import connect_sync
from .errors import PeernodeError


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
