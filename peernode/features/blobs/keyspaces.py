"""Finds the keyspace of a request that concerns a blob."""

from peernode.protocol.errors import RequestError

from ...api.api import Api
from .types import BlobError


def keyspace_id(api: Api, name: str) -> int:
    """Return the id of a keyspace, given its name or id as text. Raises `BlobError` if it cannot be used."""
    keyspace = api.node.find_keyspace(name)
    if isinstance(keyspace, RequestError):
        raise BlobError(keyspace)
    return keyspace.id
