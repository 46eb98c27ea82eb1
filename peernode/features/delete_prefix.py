"""The method `kv.delete_prefix`, which deletes the keys that start with a prefix, one page at a time."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, TypedDict

import msgspec
import trio

from peernode.protocol.commit.request_types import TxnCommitted, TxnConflicted
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import Assign, Delete, Expect, Transact, WriteKeys
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, KeyspaceDefinition
from peernode.protocol.keyspaces.policies import LWW
from peernode.protocol.kv.conflicts.resolution import describe_key
from peernode.protocol.kv.history.own_rows import charged_bytes
from peernode.protocol.kv.reads import ScanPage
from peernode.protocol.limits import HISTORY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_ITEMS_MAX
from peernode.protocol.outcomes import Written

from ..api.api import Api
from ..api.data.conflicts import KvConflicts, read_conflicts_page
from ..api.data.txn import to_client_error
from ..api.rpc_types import Params, Responder
from .key_order import ANY_KEY, must_wait

TOO_MUCH_FOR_HISTORY = RequestError(
    "too_large",
    f"nothing was deleted, because the history cannot keep more than {HISTORY_BYTES_MAX >> 20} MiB of these keys",
    "make a backup, and delete them with --no-history; or use a longer prefix",
)


class KvDeletePrefix(Params, frozen=True):
    """Parameters of `kv.delete_prefix`. `after` is the `next` of the previous response."""

    prefix: bytes = b""
    keyspace: str = DEFAULT_KEYSPACE
    all: bool = False
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    after_token: str | None = None
    history: bool = False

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
        if must_wait(api, [ANY_KEY], partial(api.when_durable, delete_page)):
            return
        queries, name = api.store.queries, params.keyspace
        is_recorded = params.history or name in api.node.retention_rules
        keyspace = queries.resolve(name)
        if isinstance(keyspace, RequestError):
            respond(keyspace)
            return
        share = 1 + is_recorded + bool(keyspace.voters)  # for the records, and a check of each key
        limit = min(params.limit, SCAN_ITEMS_MAX // share)
        page = queries.scan(
            name,
            params.prefix,
            params.after,
            limit,
            api.now(),
            renders=False,
            bytes_max=SCAN_BYTES_MAX // share,
        )
        if not isinstance(page, ScanPage):
            respond(page)
            return
        keys = [*(entry.key for entry in page.items), *page.corrupt]

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Written):
                respond({"deleted": len(outcome.entries), "next": page.next})
            elif isinstance(outcome, TxnCommitted):
                respond({"deleted": len(keys), "next": page.next})
            elif isinstance(outcome, TxnConflicted) and (gone := absent_keys(outcome).intersection(keys)):
                keys[:] = [key for key in keys if key not in gone]
                delete_keys(api, keyspace, keys, on_outcome)
            else:
                respond(to_client_error(api, outcome, name))

        if (
            keyspace.rules.shows_siblings
            and params.after is None
            and (error := unresolved_error(api, params))
        ):
            respond(error)
        else:
            delete_keys(api, keyspace, keys, on_outcome)

    async def delete_if_history_has_room() -> None:
        if await fits_into_history(api, params):
            api.when_durable(delete_page)
        else:
            respond(TOO_MUCH_FOR_HISTORY)

    if params.history and params.after is None and not (api.store.is_shard or api.node.config.is_leaf):
        api.runtime.start_task(delete_if_history_has_room)
    else:
        api.when_durable(delete_page)


def after_deletes(error: RequestError) -> RequestError:
    """Return the error of a step that is not the first, or that has failed only on some shards."""
    return msgspec.structs.replace(
        error, message=f"only some keys were deleted; for the rest, {error.message}"
    )


def absent_keys(conflict: TxnConflicted) -> set[bytes]:
    return {key for (_, key), current in conflict.current if current.value is None}


def unresolved_error(api: Api, params: KvDeletePrefix) -> RequestError | None:
    """Return an error if a key with the prefix has several versions, as it then cannot be deleted."""
    page = read_conflicts_page(api, KvConflicts(params.keyspace, params.prefix, limit=1))
    if isinstance(page, RequestError) or not page["items"]:
        return None
    text = f"nothing was deleted, because {describe_key(page['items'][0]['key'])} has an unresolved conflict"
    return RequestError("conflict", text, "resolve those that `peernode kv conflicts` lists, and try again")


async def fits_into_history(api: Api, params: KvDeletePrefix) -> bool:
    """Return whether this node could keep the values of all keys with the prefix. It reads no more than that."""
    queries = api.store.queries
    size, after = 0, None
    keyspace = queries.resolve(params.keyspace)
    while size <= HISTORY_BYTES_MAX:
        page = queries.scan(params.keyspace, params.prefix, after, SCAN_ITEMS_MAX, api.now(), renders=False)
        if (
            isinstance(page, RequestError)
            or isinstance(keyspace, RequestError)
            or keyspace.rules.sibling_tag is not None
        ):
            return True
        keep_ms = partial(api.node.history.keep_ms, keyspace.name, has_asked=True)
        size += sum(charged_bytes(entry.key, entry.value) for entry in page.items if keep_ms(entry.key))
        if (after := page.next) is None:
            break
        await trio.lowlevel.checkpoint()
    return size <= HISTORY_BYTES_MAX


def delete_keys(
    api: Api, keyspace: KeyspaceDefinition, keys: list[bytes], on_outcome: Callable[[Outcome], None]
) -> None:
    """Delete keys in one commit, under any policy."""
    if not keys:
        on_outcome(Written(()))
    elif keyspace.voters:
        checks = tuple(Expect(keyspace.name, key, "present") for key in keys)  # so that each is counted once
        api.dispatch(Transact(on_outcome, checks, tuple(Assign(keyspace.name, key, None) for key in keys)))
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
