"""The method `kv.scan`, which lists keys in order, one page at a time."""

from typing import Annotated, NotRequired

import msgspec

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.reads import ScanPage
from peernode.protocol.limits import (
    SCAN_ITEMS_MAX,
    SHARDS_MAX,
)
from peernode.protocol.replica.store import corrupt_row_error

from ..api import Api
from ..rpc_types import LagFields, Params, Responder
from ..staleness import defer_until_measured, local_lag
from .kv import ListedKey, listed_key_view


class KvScan(Params, frozen=True):
    """Parameters of `kv.scan`.

    `skip_damaged` omits corrupt entries and lists their keys separately; by default a corrupt entry is an error.
    `after` is the key to resume after. The session token, which most methods call `after`, is `after_token`.
    `skip_shards` leaves out the keys of these shards.
    """

    prefix: bytes = b""
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    keyspace: str = DEFAULT_KEYSPACE
    skip_damaged: bool = False
    after_token: str | None = None
    skip_shards: Annotated[tuple[int, ...], msgspec.Meta(max_length=SHARDS_MAX)] = ()


class ScanResponse(LagFields):
    """A page of `kv.scan` results. `next` is the key to resume after, or None on the last page."""

    items: list[ListedKey]
    next: bytes | None
    damaged: NotRequired[list[bytes]]


def scan(api: Api, params: KvScan, respond: Responder[ScanResponse]) -> None:
    if defer_until_measured(api, params.keyspace, lambda: scan(api, params, respond)):
        return

    def read() -> ScanResponse | RequestError:
        store = api.store
        page = store.queries.scan(
            params.keyspace, params.prefix, params.after, params.limit, api.now(), bytes_max=store.page_bytes
        )
        if not isinstance(page, ScanPage):
            return page
        if page.corrupt and not params.skip_damaged:
            return corrupt_row_error(page.corrupt[0])
        response: ScanResponse = {
            "items": [listed_key_view(api, entry) for entry in page.items],
            "next": page.next,
        }
        if params.skip_damaged:
            response["damaged"] = page.corrupt
        return {**response, **local_lag(api, params.keyspace)}

    api.when_durable(lambda: respond(read))
