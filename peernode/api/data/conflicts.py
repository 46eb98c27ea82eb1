"""`kv.conflicts` and `kv.resolve`: list keys with concurrent versions (siblings), and choose a winner."""

from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import Resolve
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, KeyspaceDefinition, define
from peernode.protocol.keyspaces.policies import LWW
from peernode.protocol.kv.conflicts.lww_log import ResurrectedEntry
from peernode.protocol.kv.conflicts.resolution import unresolved_error as must_decide
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.limits import SCAN_BYTES_MAX, SCAN_ITEMS_MAX
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.entry import row_bytes, version_text

from ...responses import Conflicts, Sibling, Undecided
from ..api import Api
from ..display_names import name_of
from ..rpc_types import Params, Responder
from ..writes import dispatch_write


class KvConflicts(Params, frozen=True):
    """Parameters of `kv.conflicts`.

    Without `keyspace`, all keyspaces are listed. `after` is the `next` cursor of the previous page, and
    `after_token` is the session token.
    """

    keyspace: str | None = None
    prefix: bytes = b""
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    after_token: str | None = None


class KvResolve(Params, frozen=True, omit_defaults=True):
    """Parameters of `kv.resolve`. Pass either `take`, the version to keep, or a new `value`."""

    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    take: str | None = None
    value: bytes | None = None
    context: str | None = None
    after: str | None = None
    history: bool = False


class ResolveResponse(TypedDict):
    version: str


def conflicts(api: Api, params: KvConflicts, respond: Responder[Conflicts]) -> None:
    """List a page of the keys that have conflicting versions, ordered by keyspace id and key."""
    api.when_durable(lambda: respond(lambda: read_conflicts_page(api, params)))


def read_conflicts_page(api: Api, params: KvConflicts) -> Conflicts | RequestError:
    """Return the next page of conflicting keys, all from one keyspace.

    The cursor is the keyspace id in 8 bytes, followed by the last key examined.
    """
    if api.store.queries.filling_error is not None:
        return api.store.queries.filling_error
    if params.keyspace is None:
        used = [
            *api.node.keyspaces(),
            *api.store.queries.implicit_keyspaces(api.now()),
            define(DEFAULT_KEYSPACE),
        ]
        keyspaces = sorted(used, key=lambda one: one.id)
    elif isinstance(named := api.store.queries.resolve(params.keyspace), RequestError):
        return named
    else:
        keyspaces = [named]
    conflict_log = api.store.queries.conflict_log(params.prefix, api.now())
    first_keyspace_id = int.from_bytes((params.after or b"")[:8], "big")
    for keyspace in keyspaces:
        if keyspace.id < first_keyspace_id:
            continue
        after = params.after[8:] if params.after and keyspace.id == first_keyspace_id else None
        if keyspace.policy == LWW:
            items, last = lww_conflicts(api, keyspace, conflict_log.get(keyspace.id, {}), after, params.limit)
        else:
            items, last = sibling_conflicts(api, keyspace, params.prefix, after, params.limit)
        if items or last is not None:
            is_last = last is None and keyspace == keyspaces[-1]
            position = (keyspace.id, last) if last is not None else (keyspace.id + 1, b"")
            return {"items": items, "next": None if is_last else position[0].to_bytes(8, "big") + position[1]}
    return {"items": [], "next": None}


def sibling_conflicts(
    api: Api, keyspace: KeyspaceDefinition, prefix: bytes, after: bytes | None, limit: int
) -> tuple[list[Undecided], bytes | None]:
    """Return a page of a keyspace's keys that have siblings, and the key to resume after (or None)."""
    if keyspace.rules.sibling_tag is None:
        return [], None
    page = api.store.queries.scan_unresolved(keyspace, prefix, after, limit, api.now())
    entries = [entry for entry in page.items if isinstance(entry, MergedEntry)]
    items: list[Undecided] = [
        {
            "keyspace": keyspace.name,
            "key": merged.key,
            "policy": keyspace.policy,
            "siblings": siblings_view(api, merged),
        }
        for merged in entries
    ]
    return items, page.next


def lww_conflicts(
    api: Api,
    keyspace: KeyspaceDefinition,
    conflict_log: dict[bytes, list[Entry]],
    after: bytes | None,
    limit: int,
) -> tuple[list[Undecided], bytes | None]:
    """Return a page of a last-write-wins keyspace's conflicts, and the key to resume after (or None).

    Each item lists the superseded or resurrected values from the conflict log, followed by the key's current value.
    """
    items: list[Undecided] = []
    size = 0
    for key in sorted(key for key in conflict_log if after is None or key > after):
        if len(items) >= limit or size > SCAN_BYTES_MAX:
            return items, items[-1]["key"]
        current = api.store.queries.get(keyspace.name, key, api.now())
        visible = [current] if isinstance(current, Entry) else []
        value = visible[0].value if visible else None
        # List a resurrected value only while it is current, and a superseded value only while it is not.
        others = [
            entry
            for entry in conflict_log[key]
            if (entry.value == value) == isinstance(entry, ResurrectedEntry)
        ]
        if not others:
            continue
        size += sum(map(row_bytes, [*others, *visible]))
        views = [sibling_view(api, entry) for entry in [*others, *visible]]
        if visible:
            views[-1]["current"] = True
        items.append({"keyspace": keyspace.name, "key": key, "policy": LWW, "siblings": views})
    return items, None


def siblings_view(api: Api, merged: MergedEntry) -> list[Sibling]:
    views: list[Sibling] = []
    size = 0
    for entry in merged.siblings:
        size += row_bytes(entry)
        view = sibling_view(api, entry)
        if size > SCAN_BYTES_MAX:
            view["value"] = None
        if not merged.is_unresolved and entry.version == merged.version:
            view["current"] = True
        views.append(view)
    return views


def sibling_view(api: Api, entry: Entry) -> Sibling:
    view: Sibling = {
        "value": entry.value,
        "version": version_text(entry),
        "modified_ms": timestamp_ms(entry.hlc),
        "origin": name_of(api, entry.node),
    }
    return view | {"came_back": True} if isinstance(entry, ResurrectedEntry) else view


def unresolved_read_error(api: Api, merged: MergedEntry, keyspace: str) -> RequestError:
    """Return the error for a read of a key whose conflict must be resolved first, listing the siblings."""
    details = (("key", merged.key), ("siblings", siblings_view(api, merged)), ("context", merged.context))
    error = must_decide(keyspace, merged.key, len(merged.siblings))
    return msgspec.structs.replace(error, details=details)


def find_sibling(api: Api, keyspace: str, key: bytes, version: str) -> Entry | RequestError:
    """Return the sibling (concurrent value) of a key that has the given version.

    Clients fetch siblings one at a time when they are too large to fit in one response together.
    """
    entry = api.store.queries.get(keyspace, key, api.now())
    if isinstance(entry, RequestError):
        return entry
    if isinstance(entry, MergedEntry):
        for sibling in entry.siblings:
            if version_text(sibling) == version:
                return sibling
    return api.store.queries.vanished_rows_error or RequestError(
        "not_found",
        f"this key has no sibling {version[:80]!r} among its conflicting versions",
        "read the key again without `sibling`",
        details=(
            ("received", api.store.queries.has_received(version)),
            ("unexplained", api.store.queries.is_unexplained(keyspace, key, version)),
        ),
    )


def resolve(api: Api, params: KvResolve, respond: Responder[ResolveResponse]) -> None:
    """Resolve a key's conflict by keeping one sibling, or by replacing all siblings with a new value."""
    if (params.take is None) == (params.value is None):
        respond(RequestError("invalid", "specify either `take` (the version to keep) or a new `value`"))
        return

    def on_outcome(outcome: Outcome) -> None:
        respond({"version": version_text(outcome.entry)} if isinstance(outcome, Written) else outcome)

    request = Resolve(on_outcome, params.keyspace, params.key, params.take, params.value, params.context)
    value = params.value if params.take is None else value_of_version(api, params, params.take)
    dispatch_write(api, request, [(params.keyspace, value)])


def value_of_version(api: Api, params: KvResolve, version: str) -> bytes | None:
    """Return the value of one of a key's conflicting versions, or None if it has no such version."""
    keyspace = api.store.queries.resolve(params.keyspace)
    current = api.store.queries.get(params.keyspace, params.key, api.now())
    entries = (
        [*current.siblings]
        if isinstance(current, MergedEntry)
        else [current]
        if isinstance(current, Entry)
        else []
    )
    if not isinstance(keyspace, RequestError) and keyspace.policy == LWW:
        entries += (
            api.store.queries.conflict_log(params.key, api.now()).get(keyspace.id, {}).get(params.key, [])
        )
    return next((entry.value for entry in entries if version_text(entry) == version), None)
