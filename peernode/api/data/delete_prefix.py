"""The method `kv.delete_prefix`, which deletes the keys that start with a prefix, one page at a time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import Assign, Delete, Transact, WriteKeys
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, KeyspaceDefinition
from peernode.protocol.keyspaces.policies import LWW
from peernode.protocol.kv.reads import ScanPage
from peernode.protocol.limits import SCAN_ITEMS_MAX
from peernode.protocol.outcomes import Written

from ..api import Api
from ..rpc_types import Params, Responder
from .txn import to_client_error


class KvDeletePrefix(Params, frozen=True):
    """Parameters of `kv.delete_prefix`. `after` is the `next` of the previous response."""

    prefix: bytes = b""
    keyspace: str = DEFAULT_KEYSPACE
    all: bool = False
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    after_token: str | None = None

    def __post_init__(self) -> None:
        if not (self.prefix or self.all):
            raise ValueError("an empty prefix would delete every key of the keyspace; to do that, pass `all`")


class DeletePrefixResponse(TypedDict):
    """The number of keys that one step has deleted. `next` is None if no keys are left."""

    deleted: int
    next: bytes | None


def delete_prefix(api: Api, params: KvDeletePrefix, respond: Responder[DeletePrefixResponse]) -> None:
    """Delete the next page of the keys that this node lists under a prefix, including those with damaged rows."""

    def delete_page() -> None:
        queries, name = api.store.queries, params.keyspace
        page = queries.scan(name, params.prefix, params.after, params.limit, api.now(), renders=False)
        if not isinstance(page, ScanPage):
            respond(page)
            return
        keyspace = queries.resolve(name)
        assert isinstance(keyspace, KeyspaceDefinition)  # or the scan would have failed
        keys = [*(entry.key for entry in page.items), *page.corrupt]

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Written):
                respond({"deleted": len(outcome.entries), "next": page.next})
            elif isinstance(outcome, TxnCommitted):
                respond({"deleted": len(keys), "next": page.next})
            else:
                respond(to_client_error(api, outcome, name))

        delete_keys(api, keyspace, keys, on_outcome)

    api.when_durable(delete_page)


def delete_keys(
    api: Api, keyspace: KeyspaceDefinition, keys: list[bytes], on_outcome: Callable[[Outcome], None]
) -> None:
    """Delete keys in one commit, under any policy."""
    if not keys:
        on_outcome(Written(()))
    elif keyspace.voters:
        api.dispatch(Transact(on_outcome, (), tuple(Assign(keyspace.name, key, None) for key in keys)))
    elif keyspace.policy == LWW:
        api.dispatch(WriteKeys(on_outcome, keyspace.name, keys, [None] * len(keys), [0] * len(keys)))
    else:
        outcomes: list[Outcome] = []

        def collect(outcome: Outcome) -> None:
            outcomes.append(outcome)
            if len(outcomes) == len(keys):
                errors = (error for error in outcomes if isinstance(error, RequestError))
                entries = tuple(written.entry for written in outcomes if isinstance(written, Written))
                on_outcome(next(errors, Written(entries)))

        with api.runtime.batch:
            for key in keys:
                api.dispatch(Delete(collect, keyspace.name, key))
