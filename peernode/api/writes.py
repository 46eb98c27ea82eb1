"""Dispatches the writes of clients to the core.

A write whose values refer to blobs goes through `DaemonState.write_with_blobs` instead.
"""

from collections.abc import Iterable

from peernode.protocol.core.blob_format import BlobRef, reference_in
from peernode.protocol.errors import RequestError

from .api import Api, Write
from .rpc_types import KeyParams


def blobs_in(values: Iterable[tuple[str, bytes | None]]) -> list[tuple[str, BlobRef]]:
    return [(keyspace, ref) for keyspace, value in values if (ref := reference_in(value))]


def dispatch_write(api: Api, write: Write, values: Iterable[tuple[str, bytes | None]]) -> None:
    """Dispatch a write, or reply to it with an error. `values` has the keyspace name and value of each key."""
    if (named := blobs_in(values)) and api.checks_blobs:
        api.shared.write_with_blobs(api, write, named)
    else:
        api.dispatch(write)


def value_naming_blob(api: Api, params: KeyParams) -> bytes | None:
    """Return the key's value if it refers to a blob, or else None.

    This node must hold that blob before it may extend the key's TTL.
    """
    keyspace = api.store.queries.resolve(params.keyspace)
    newest = None if isinstance(keyspace, RequestError) else api.store.queries.newest(keyspace.id, params.key)
    if newest is None or reference_in(newest.value) is None:
        return None
    return None if api.store.queries.get(params.keyspace, params.key, api.now()) is None else newest.value
