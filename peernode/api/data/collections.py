"""kv.members and kv.put_members: read and write hashes, sets and sorted sets of any size, a page at a time."""

from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec

from peernode.protocol.collections.layout import CollectionKind, CollectionMember, is_header
from peernode.protocol.collections.writer import WRONG_KIND
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ACKS_WAIT_MS, WaitForReplicas, WaitUntilDurable, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.write_validation import too_few_acks
from peernode.protocol.limits import BATCH_ITEMS_MAX, SCAN_ITEMS_MAX, TTL_MS_MAX
from peernode.protocol.outcomes import CountResult

from ..api import Api
from ..rpc_types import EmptyResponse, Params, Responder
from .kv import Acks, Milliseconds, not_found

TypeName = Literal["hash", "set", "zset"]

REPLACED = RequestError(
    "conflict",
    "the collection was replaced after the previous page was read",
    "read the collection again from its first page",
)


class KvMembers(Params, frozen=True):
    """Parameters of `kv.members`.

    `after` is the `next` cursor of the previous page. If `type` is given, a collection of another type is an error.
    """

    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    type: TypeName | None = None
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    after_token: str | None = None


class NewMember(Params, frozen=True):
    """A collection member to write.

    `value` is the value of a hash field or the score in a sorted set. `expires_ms` is the time at which a hash
    field expires, or 0 for never.
    """

    name: bytes
    value: bytes = b""
    expires_ms: int = 0


class KvPutMembers(Params, frozen=True):
    """Parameters of `kv.put_members`.

    `replace` deletes the key first. Without `ttl_ms`, an existing collection keeps its TTL.
    """

    key: bytes
    type: TypeName
    members: Annotated[list[NewMember], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    keyspace: str = DEFAULT_KEYSPACE
    replace: bool = False
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=TTL_MS_MAX)] | None = None
    acks: Acks = 0
    acks_wait_ms: Milliseconds = ACKS_WAIT_MS
    after: str | None = None


class ListedMember(TypedDict):
    """A collection member in a listing. Only hash fields have `order`, which sorts in insertion order."""

    name: bytes
    value: bytes
    expires_ms: NotRequired[int]
    order: NotRequired[str]


class MemberListing(TypedDict):
    """A page of collection members. `next` is the cursor to pass as `after`, or None on the last page."""

    type: str
    members: list[ListedMember]
    next: bytes | None
    expires_in_ms: int | None


def members(api: Api, params: KvMembers, respond: Responder[MemberListing]) -> None:
    """Read a page of a collection's members, and respond once its pending writes are durable."""
    keyspace = api.store.queries.resolve_locally(params.keyspace)
    if isinstance(keyspace, RequestError):
        respond(keyspace)
        return
    listing = read_members(api, keyspace.id, params)
    if api.store.queries.collections.is_staged((keyspace.id, params.key)):
        api.dispatch(
            WaitUntilDurable(
                lambda outcome: respond(outcome if isinstance(outcome, RequestError) else listing)
            )
        )
    else:
        respond(listing)


def read_members(api: Api, keyspace: int, params: KvMembers) -> MemberListing | RequestError:
    full_key, time_ms = (keyspace, params.key), api.node.time_ms(api.now())
    state = api.store.queries.collections.state(full_key, time_ms)
    if isinstance(state, RequestError):
        return state
    if state is None:
        entry = api.store.queries.latest(full_key, time_ms)
        if isinstance(entry, RequestError):
            return entry
        return not_found(params.key) if entry is None or is_header(entry) else WRONG_KIND
    if params.type not in (None, name := state.kind.name.lower()):
        return WRONG_KIND
    generation = api.store.queries.collections.generation(full_key, time_ms)
    if params.after and not params.after.startswith(generation):
        return REPLACED
    after = params.after[len(generation) :] if params.after else None
    page = api.store.queries.collections.page(full_key, after, min(params.limit, SCAN_ITEMS_MAX), time_ms)
    if isinstance(page, RequestError):
        return page
    return {
        "type": name,
        "members": [member_view(member, state.kind) for member in page.members],
        "next": None if page.next is None else generation + page.next,
        "expires_in_ms": max(1, state.deadline_ms - time_ms) if state.deadline_ms else None,
    }


def member_view(member: CollectionMember, kind: CollectionKind) -> ListedMember:
    view: ListedMember = {"name": member.name, "value": member.value}
    if kind is CollectionKind.HASH:
        view["order"] = member.order.hex()
    return view | {"expires_ms": member.expires_ms} if member.expires_ms else view


def put_members(api: Api, params: KvPutMembers, respond: Responder[EmptyResponse]) -> None:
    """Add or overwrite members of a hash, set or sorted set in one commit."""
    kind = CollectionKind[params.type.upper()]
    if kind is CollectionKind.SET and any(member.value for member in params.members):
        respond(RequestError("invalid", "the members of a set have no values", "leave out `value`"))
        return
    if kind is not CollectionKind.HASH and any(member.expires_ms for member in params.members):
        respond(RequestError("invalid", "only the fields of a hash can expire", "leave out `expires_ms`"))
        return

    def on_replicated(outcome: Outcome) -> None:
        if isinstance(outcome, CountResult):
            respond({} if outcome.number >= params.acks else too_few_acks(outcome.number, params.acks))
        else:
            respond(outcome)

    def on_durable(outcome: Outcome) -> None:
        if isinstance(outcome, RequestError):
            respond(outcome)
        elif params.acks:
            api.dispatch(WaitForReplicas(on_replicated, params.acks, params.acks_wait_ms))
        else:
            respond({})

    changes = tuple((member.name, member.value, member.expires_ms) for member in params.members)
    deadline_ms = api.node.time_ms(api.now()) + params.ttl_ms if params.ttl_ms else 0
    api.dispatch(
        WriteMembers(on_durable, params.keyspace, params.key, kind, changes, params.replace, deadline_ms)
    )
