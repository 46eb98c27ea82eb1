"""The basic key-value methods: `kv.put`, `get`, `delete`, `mput`, `mget` and `token`."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.collections.packed_view import collection_too_large, is_too_large
from peernode.protocol.commit.reads.quorum_read import SNAPSHOT_TOO_LARGE
from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.commit.request_types import ReadSnapshot, TxnCommitted, TxnConflicted
from peernode.protocol.commit.request_types import VersionedValue as Copy
from peernode.protocol.core.blob_format import REF_MAGIC
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import (
    ACKS_WAIT_MS,
    Barrier,
    Delete,
    OwnerDisconnected,
    Put,
    PutMany,
    QuorumRead,
)
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.limits import (
    BATCH_ITEMS_MAX,
    SCAN_BYTES_MAX,
    SCAN_ITEMS_MAX,
    SILENCE_S_MAX,
)
from peernode.protocol.outcomes import KeyAbsent, Written
from peernode.protocol.replica.entry import row_bytes, version_text

from ..api import Api
from ..display_names import name_of, version_of
from ..rpc_types import Decide, GetResponse, LagFields, Params, Responder, T
from ..session_tokens import with_read_repair
from ..staleness import NO_LAG, defer_until_measured, get_fresh, lag_within, local_lag, with_lag
from ..subscriptions import NotificationSink
from ..writes import dispatch_write
from .conflicts import find_sibling, unresolved_read_error
from .keepalive import with_timer
from .txn import conflict_error, to_client_error

Acks = Annotated[int, msgspec.Meta(ge=0, le=4096)]
Milliseconds = Annotated[int, msgspec.Meta(ge=1)]


class KvPut(Params, frozen=True, omit_defaults=True, rename={"lives": "while"}):
    """Parameters of `kv.put`.

    The parameter `while` (field `lives`) makes the key ephemeral, which excludes a TTL:
    - "node": the key exists until this node stops or restarts.
    - "connection": the key is also deleted when the client disconnects, unless it has been overwritten.

    `silence_ms` additionally hides the key on each node that has received nothing from this node for that long.
    """

    key: bytes
    value: bytes
    keyspace: str = DEFAULT_KEYSPACE
    ttl_ms: int | None = None
    if_version: str | None = None
    if_absent: bool = False
    durability: Literal["disk", "memory"] = "disk"
    acks: Acks = 0
    acks_wait_ms: Milliseconds = ACKS_WAIT_MS
    request_id: bytes | None = None
    after: str | None = None
    lives: Literal["node", "connection"] | None = None
    silence_ms: Annotated[int, msgspec.Meta(ge=1, le=SILENCE_S_MAX * 1000)] | None = None
    context: str | None = None
    decide: Decide = None
    history: bool = False


class KvGet(Params, frozen=True):
    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    level: str = "local"
    after: str | None = None
    max_lag_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None
    track: bool = False
    sibling: str | None = None


class KvDelete(Params, frozen=True, omit_defaults=True):
    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    if_version: str | None = None
    acks: Acks = 0
    acks_wait_ms: Milliseconds = ACKS_WAIT_MS
    request_id: bytes | None = None
    after: str | None = None
    decide: Decide = None
    history: bool = False


class MputItem(Params, frozen=True):
    key: bytes
    value: bytes
    ttl_ms: int | None = None
    context: str | None = None


class KvMput(Params, frozen=True, omit_defaults=True):
    items: Annotated[list[MputItem], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    keyspace: str = DEFAULT_KEYSPACE
    acks: Acks = 0
    acks_wait_ms: Milliseconds = ACKS_WAIT_MS
    request_id: bytes | None = None
    after: str | None = None
    if_absent: bool = False
    decide: Decide = None
    history: bool = False


class KvMget(Params, frozen=True):
    keys: Annotated[list[bytes], msgspec.Meta(max_length=SCAN_ITEMS_MAX)]
    keyspace: str = DEFAULT_KEYSPACE
    level: str = "local"
    after: str | None = None


class KvToken(Params, frozen=True):
    after: str | None = None


class TokenResponse(TypedDict):
    token: str


class PutResponse(TypedDict):
    """Response to `kv.put` and `kv.touch`.

    In a keyspace without voters, `decided` says who has checked the write's condition. After "local", another node
    may have accepted a conflicting write.
    """

    version: str
    decided: NotRequired[str]


class MputResponse(TypedDict):
    versions: list[str]
    decided: NotRequired[str]


class DeleteResponse(TypedDict):
    deleted: bool
    version: NotRequired[str]
    decided: NotRequired[str]


class ListedKey(TypedDict):
    """A key in the response to `kv.scan` or `kv.mget`.

    It has fewer fields than `Item` because a page can contain a thousand keys. `siblings` is the number of
    conflicting versions; the key has no value until they are resolved. `too_large` marks a collection that does not
    fit in one value.
    """

    key: bytes
    value: bytes | None
    version: str
    expires_in_ms: NotRequired[int]
    siblings: NotRequired[int]
    too_large: NotRequired[bool]


class MissingKey(TypedDict):
    key: bytes
    missing: bool


class MgetResponse(LagFields):
    """Response to `kv.mget`. `next` is the index of the first key that did not fit, or None if all did."""

    items: list[ListedKey | MissingKey]
    next: int | None


def put(
    api: Api, params: KvPut, respond: Responder[PutResponse], sink: NotificationSink | None = None
) -> None:
    is_ephemeral = params.lives is not None
    if is_ephemeral and params.ttl_ms is not None:
        respond(RequestError("invalid", "an ephemeral key (--while-alive) cannot also have a TTL"))
        return
    if params.silence_ms is not None and not is_ephemeral:
        text = "a silence timeout applies only to ephemeral keys, which are deleted when their node is gone"
        respond(
            RequestError(
                "invalid", text, "add --while-alive on the command line, or `while: node` in the request"
            )
        )
        return
    owner = sink if params.lives == "connection" else None
    if owner is not None:
        respond = with_timer(api, owner, respond)
    write = Put(
        ref=partial(finish_put, api, params, respond),
        keyspace=params.keyspace,
        key=params.key,
        value=params.value,
        ttl_ms=params.ttl_ms,
        if_version=params.if_version,
        if_absent=params.if_absent,
        acks=params.acks,
        acks_wait_ms=params.acks_wait_ms,
        request_id=params.request_id,
        in_memory=params.durability == "memory",
        while_alive=is_ephemeral,
        silence_s=-(-params.silence_ms // 1000) if params.silence_ms else 0,
        context=params.context,
        owner=owner,
    )
    if params.value.startswith(REF_MAGIC):
        dispatch_write(api, write, [(params.keyspace, params.value)])
    else:
        api.dispatch(write)
    if owner is not None:
        owner.call_on_close(OwnerDisconnected, partial(api.dispatch, OwnerDisconnected(owner)))


def finish_put(api: Api, params: KvPut, respond: Responder[PutResponse], outcome: Outcome) -> None:
    if isinstance(outcome, Written):
        respond({"version": version_text(outcome.entries[0])})
    else:
        with_read_repair(api, partial(finish_voted_put, api, params, respond))(outcome)


def finish_voted_put(api: Api, params: KvPut, respond: Responder[PutResponse], outcome: Outcome) -> None:
    """Respond to a `kv.put` that was decided by the keyspace's voters, or that failed."""
    match outcome:
        case TxnCommitted():
            respond({"version": format_txn_version(outcome.timestamp)})
        case TxnConflicted() if params.if_absent and params.if_version is None:
            respond(msgspec.structs.replace(conflict_error(api, outcome), code="exists"))
        case _:
            respond(to_client_error(api, outcome, params.keyspace))


def get(api: Api, params: KvGet, respond: Responder[GetResponse]) -> None:
    """Read one key: locally by default, from a quorum with `level`, or within a staleness bound."""
    key = params.key
    if params.level != "local":
        get_quorum(api, params, respond)
        return
    if params.sibling is not None:
        result = find_sibling(api, params.keyspace, key, params.sibling)
        respond(result if isinstance(result, RequestError) else item_view(api, result))
        return
    checked_lag = None
    if params.max_lag_ms is not None:
        checked_lag = lag_within(api, params.keyspace, params.max_lag_ms)
        if checked_lag is None:
            get_fresh(
                api,
                params.keyspace,
                params.key,
                params.max_lag_ms,
                lambda result, lag: quorum_get_view(api, params, result, lag),
                respond,
                has_session_token=params.after is not None,
            )
            return
    elif defer_until_measured(api, params.keyspace, lambda: get(api, params, respond)):
        return

    read = partial(
        read_local, api, params.keyspace, key, checked_lag, params.after is None and not params.track
    )
    if api.store.queries.is_staged(params.keyspace, key):
        api.dispatch(Barrier(lambda _: respond(read)))
    else:
        # Read lazily: many requests may have been waiting for the same session token.
        respond(read if params.after else read())


def read_local(
    api: Api, keyspace: str, key: bytes, checked_lag: LagFields | None = None, is_cacheable: bool = True
) -> GetResponse | RequestError:
    """Read a key from this node's database and build the `kv.get` response.

    `checked_lag` is the staleness to report, if the caller has already computed it. `is_cacheable` promises that
    the caller adds no fields to the response, so a frontend may cache and reuse it.
    """
    entry, lag = api.store.queries.get(keyspace, key, api.now()), checked_lag or local_lag(api, keyspace)
    if entry is None:
        return with_lag(not_found(key), lag)
    if isinstance(entry, RequestError):
        return entry
    if isinstance(entry, MergedEntry) and entry.is_unresolved:
        return unresolved_read_error(api, entry, keyspace)
    if is_too_large(entry):
        return collection_too_large(key)
    view: GetResponse = {**item_view(api, entry), **lag} if lag else item_view(api, entry)
    return api.shared.on_read(keyspace, entry, view) if is_cacheable and not api.store.is_shard else view


def item_view(api: Api, entry: Entry) -> GetResponse:
    return {
        "value": entry.value,
        "version": version_of(api, entry),
        "modified_ms": timestamp_ms(entry.hlc if entry.is_counter else entry.write_hlc),
        "origin": name_of(api, entry.node),
        "expires_in_ms": remaining_ttl_ms(api, entry),
    }


def delete(api: Api, params: KvDelete, respond: Responder[DeleteResponse]) -> None:
    def on_outcome(outcome: Outcome) -> None:
        match outcome:
            case Written():
                respond({"deleted": True, "version": version_text(outcome.entry)})
            case TxnCommitted():
                respond({"deleted": True, "version": format_txn_version(outcome.timestamp)})
            case KeyAbsent() | TxnConflicted() if params.if_version is None:
                respond({"deleted": False})
            case _:
                respond(to_client_error(api, outcome, params.keyspace))

    api.dispatch(
        Delete(
            with_read_repair(api, on_outcome),
            params.keyspace,
            params.key,
            if_version=params.if_version,
            acks=params.acks,
            acks_wait_ms=params.acks_wait_ms,
            request_id=params.request_id,
        )
    )


def mput(api: Api, params: KvMput, respond: Responder[MputResponse]) -> None:
    """Write several keys in a single commit."""

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, Written):
            respond({"versions": [version_text(entry) for entry in outcome.entries]})
        elif isinstance(outcome, TxnCommitted):
            respond({"versions": [format_txn_version(outcome.timestamp)] * len(params.items)})
        elif isinstance(outcome, TxnConflicted) and params.if_absent:
            respond(msgspec.structs.replace(conflict_error(api, outcome), code="exists"))
        else:
            respond(to_client_error(api, outcome, params.keyspace))

    items = tuple((item.key, item.value, item.ttl_ms) for item in params.items)
    write = PutMany(
        on_outcome,
        params.keyspace,
        items,
        if_absent=params.if_absent,
        contexts=tuple((item.key, item.context) for item in params.items if item.context is not None),
        acks=params.acks,
        acks_wait_ms=params.acks_wait_ms,
        request_id=params.request_id,
    )
    dispatch_write(
        api, write, [(params.keyspace, value) for _, value, _ in items if value.startswith(REF_MAGIC)]
    )


def mget(api: Api, params: KvMget, respond: Responder[MgetResponse]) -> None:
    """Read as many of the requested keys as fit in one response.

    `next` in the response is the number of keys returned, or None if all of them fit.
    """
    if params.level != "local":
        mget_quorum(api, params, respond)
        return
    if defer_until_measured(api, params.keyspace, lambda: mget(api, params, respond)):
        return
    keys = params.keys

    def read() -> MgetResponse | RequestError:
        items: list[ListedKey | MissingKey] = []
        size = 0
        for key in keys:
            entry = api.store.queries.get(params.keyspace, key, api.now())
            if isinstance(entry, RequestError):
                return entry
            if isinstance(entry, MergedEntry) and entry.is_unresolved:
                return unresolved_read_error(api, entry, params.keyspace)
            if entry is not None and is_too_large(entry):
                return collection_too_large(key)
            size += row_bytes(entry) if entry is not None else len(key)
            if items and size > SCAN_BYTES_MAX:
                break
            items.append({"key": key, "missing": True} if entry is None else listed_key_view(api, entry))
        next_index = len(items) if len(items) < len(keys) else None
        return {"items": items, "next": next_index, **local_lag(api, params.keyspace)}

    if any(api.store.queries.is_staged(params.keyspace, key) for key in keys):
        api.dispatch(Barrier(lambda _: respond(read)))
    else:
        # Read lazily: many requests may have been waiting for the same session token.
        respond(read if params.after else read())


def token(api: Api, _: KvToken, respond: Responder[TokenResponse]) -> None:
    """Respond with a session token that covers every write that a client of this node may have seen."""
    respond({"token": api.token()})


def listed_key_view(api: Api, entry: Entry) -> ListedKey:
    item: ListedKey = {"key": entry.key, "value": entry.value, "version": version_of(api, entry)}
    if (expires_in_ms := remaining_ttl_ms(api, entry)) is not None:
        item["expires_in_ms"] = expires_in_ms
    if isinstance(entry, MergedEntry) and entry.is_unresolved:
        item["siblings"] = len(entry.siblings)
    elif entry.value is None and is_too_large(entry):
        item["too_large"] = True
    return item


def remaining_ttl_ms(api: Api, entry: Entry) -> int | None:
    """Return an entry's remaining TTL in milliseconds, or None if it never expires.

    Only an ephemeral key yields 0, so that clients do not cache it beyond the lifetime of the node that owns it.
    """
    if not entry.expires_ms or (entry.is_counter and not entry.has_expiry):
        return None
    return 0 if entry.is_ephemeral else max(1, entry.expires_ms - api.node.time_ms(api.now()))


def get_quorum(api: Api, params: KvGet, respond: Responder[GetResponse]) -> None:
    """Read one key from a majority of the voters, so that the result reflects every earlier commit."""

    def on_outcome(outcome: Outcome) -> None:
        if not isinstance(outcome, ReadSnapshot):
            respond(to_client_error(api, outcome, params.keyspace))
            return
        (result,) = outcome.values.values()
        respond(quorum_get_view(api, params, result))

    start_quorum_read(api, params, (params.key,), on_outcome, respond)


def mget_quorum(api: Api, params: KvMget, respond: Responder[MgetResponse]) -> None:
    """Read several keys from a majority of the voters, as one consistent snapshot."""

    def on_outcome(outcome: Outcome) -> None:
        if not isinstance(outcome, ReadSnapshot):
            respond(to_client_error(api, outcome, params.keyspace))
            return
        results = {key: value for (_, key), value in outcome.values.items()}
        if sum(len(key) + len(results[key].value or b"") for key in params.keys) > SCAN_BYTES_MAX:
            # A key that is requested twice counts twice.
            respond(SNAPSHOT_TOO_LARGE)
            return
        respond({"items": [quorum_mget_item(key, results[key]) for key in params.keys], "next": None})

    if params.keys:
        start_quorum_read(api, params, tuple(params.keys), on_outcome, respond)
    else:
        respond({"items": [], "next": None})


def start_quorum_read[T](
    api: Api,
    params: KvGet | KvMget,
    keys: tuple[bytes, ...],
    on_outcome: Callable[[Outcome], None],
    respond: Responder[T],
) -> None:
    if params.level == "quorum":
        repair_then_reply = with_read_repair(api, on_outcome, values=params.after is not None)
        api.dispatch(QuorumRead(repair_then_reply, tuple((params.keyspace, key) for key in keys)))
    else:
        respond(
            RequestError(
                "invalid",
                f"unknown read level {params.level!r}",
                "use local (this node's copy) or quorum (a majority of the voters)",
            )
        )


def quorum_get_view(
    api: Api, params: KvGet, result: Copy, lag: LagFields = NO_LAG
) -> GetResponse | RequestError:
    """Build the `kv.get` response from the result of a quorum read or a bounded-staleness read.

    `origin`, the name of the writing node, is set only if the local replica has the same version.
    """
    if result.value is None:
        return with_lag(not_found(params.key), lag)
    local_entry = api.store.queries.get(params.keyspace, params.key, api.now())
    is_same = isinstance(local_entry, Entry) and local_entry.hlc == result.timestamp
    return {
        "value": result.value,
        "version": format_txn_version(result.timestamp),
        "modified_ms": timestamp_ms(result.timestamp),
        "origin": name_of(api, local_entry.node) if is_same and isinstance(local_entry, Entry) else None,
        "expires_in_ms": None,
        **lag,
    }


def quorum_mget_item(key: bytes, result: Copy) -> ListedKey | MissingKey:
    if result.value is None:
        return {"key": key, "missing": True}
    return {"key": key, "value": result.value, "version": format_txn_version(result.timestamp)}


def not_found(key: bytes) -> RequestError:
    return RequestError(
        "not_found",
        f"no key {key.decode(errors='backslashreplace')!r} in this keyspace",
    )
