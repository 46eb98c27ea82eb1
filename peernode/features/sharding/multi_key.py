"""The RPC methods that span the shards of a keyspace: they split a request by shard, and merge the responses."""

from collections.abc import Iterable
from operator import itemgetter
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.forwarding.scan import limit_per_shard, merge_pages
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.kv.write_validation import check_item
from peernode.protocol.limits import SCAN_BYTES_MAX, SCAN_ITEMS_MAX

from ...api.api import Api
from ...api.data.conflicts import KvConflicts, read_conflicts_page
from ...api.data.kv import KvMget, KvMput, ListedKey, MgetResponse, MissingKey, MputResponse
from ...api.data.scan import KvScan, ScanResponse
from ...api.rpc_types import Responder
from ...api.subscriptions import NotificationSink
from ...responses import Conflicts, Undecided
from ..delete_prefix import KvDeletePrefix, after_deletes
from .routing import shards_of
from .sessions import ShardedRequest

SHARDED_CURSOR = b"\xff" * 8
"""Starts a cursor of `kv.conflicts` that has passed all unsharded keyspaces. It is greater than any keyspace id."""

IF_ABSENT_ACROSS_SHARDS = RequestError(
    "invalid",
    "nothing was written: `if_absent` is atomic only within one shard, and these keys are in several",
    "give the keys a common hash tag, as in {user7}:name and {user7}:email, or write them one by one",
)


def mget(
    api: Api, definition: KeyspaceDefinition, params: KvMget, respond: Responder[Any], sink: NotificationSink
) -> None:
    """Read keys from their shards. The response ends at the first key that does not fit, as in any keyspace."""
    groups = group_by_shard(definition, params.keys)

    def merge(pages: dict[ShardId, MgetResponse]) -> MgetResponse:
        found = {
            i: listed
            for shard, page in pages.items()
            for i, listed in zip(groups[shard], page["items"], strict=False)
        }
        items: list[ListedKey | MissingKey] = []
        size = 0
        while (item := found.get(len(items))) is not None:
            size += encoded_bytes(item)
            if items and size > SCAN_BYTES_MAX:
                break
            items.append(item)
        return {"items": items, "next": len(items) if len(items) < len(params.keys) else None}

    parts = {shard: replace(params, keys=[params.keys[i] for i in group]) for shard, group in groups.items()}
    ShardedRequest(api, "kv.mget", params, respond, sink).run_on_all(parts, merge)


def mput(
    api: Api, definition: KeyspaceDefinition, params: KvMput, respond: Responder[Any], sink: NotificationSink
) -> None:
    """Write keys to their shards, atomically within each. An invalid item fails the request before any is written."""
    groups = group_by_shard(definition, (item.key for item in params.items))
    error = next(filter(None, (check_item(item.key, item.value, item.ttl_ms) for item in params.items)), None)
    if error is not None or (params.if_absent and len(groups) > 1):
        respond(error or IF_ABSENT_ACROSS_SHARDS)
        return

    def merge(outcomes: dict[ShardId, MputResponse | RequestError]) -> MputResponse | RequestError:
        versions: dict[int, str] = {}
        errors: list[RequestError] = []
        for shard, outcome in outcomes.items():
            if isinstance(outcome, RequestError):
                errors.append(outcome)
            else:
                versions.update(zip(groups[shard], outcome["versions"], strict=False))
        if errors:
            return partial_write_error(errors, sorted(versions), len(params.items))
        return {"versions": [versions[index] for index in sorted(versions)]}

    parts = {
        shard: replace(params, items=[params.items[i] for i in group]) for shard, group in groups.items()
    }
    ShardedRequest(api, "kv.mput", params, respond, sink).run_on_all(parts, merge)


def partial_write_error(errors: list[RequestError], written: list[int], total: int) -> RequestError:
    """Return the error of an `mput` that failed on some shards. `written` lists the items that succeeded."""
    error = min(errors, key=lambda error: error.code not in ("unknown_outcome", "timeout"))
    if not written:
        return error
    message = f"only {len(written)} of {total} keys are known to be written; for one shard, {error.message}"
    return replace(error, message=message, details=(*error.details, ("written", written)))


def scan(
    api: Api, definition: KeyspaceDefinition, params: KvScan, respond: Responder[Any], sink: NotificationSink
) -> None:
    """Return one page of keys in order. The page fails if any shard is unavailable, unless it is skipped."""
    limit, shards = min(params.limit, SCAN_ITEMS_MAX), shards_of(definition)

    def merge(pages: dict[ShardId, ScanResponse]) -> ScanResponse:
        listed = [(page["items"], page["next"]) for page in pages.values()]
        items, cursor = merge_pages(listed, limit, itemgetter("key"), encoded_bytes)
        response: ScanResponse = {"items": items, "next": cursor}
        if params.skip_damaged:
            damaged = (key for page in pages.values() for key in page["damaged"])
            response["damaged"] = sorted(key for key in damaged if cursor is None or key <= cursor)
        return response

    part = replace(params, limit=limit_per_shard(limit, len(shards)), skip_shards=())
    shards = [shard for shard in shards if shard[1] not in params.skip_shards]
    ShardedRequest(api, "kv.scan", params, respond, sink).run_on_all(dict.fromkeys(shards, part), merge)


def delete_prefix(
    api: Api,
    definition: KeyspaceDefinition,
    params: KvDeletePrefix,
    respond: Responder[Any],
    sink: NotificationSink,
) -> None:
    """Delete a page of keys on each shard. The next step continues at the lowest of their cursors."""

    def merge(outcomes: dict[ShardId, Any]) -> object:
        pages = outcomes.values()
        if errors := [page for page in pages if isinstance(page, RequestError)]:
            has_deleted = any(isinstance(page, dict) and page["deleted"] for page in pages)
            return after_deletes(errors[0]) if has_deleted or params.after else errors[0]
        cursors = (page["next"] for page in pages if page["next"] is not None)
        return {"deleted": sum(page["deleted"] for page in pages), "next": min(cursors, default=None)}

    shards = shards_of(definition)
    part = replace(params, limit=limit_per_shard(min(params.limit, SCAN_ITEMS_MAX), len(shards)))
    request = ShardedRequest(api, "kv.delete_prefix", params, respond, sink)
    request.run_on_all(dict.fromkeys(shards, part), merge)


def conflicts(
    api: Api,
    definition: KeyspaceDefinition,
    params: KvConflicts,
    respond: Responder[Any],
    sink: NotificationSink,
) -> None:
    """Return one page of the conflict logs of all shards of a keyspace."""
    _list_conflicts(api, [definition], params, respond, sink)


def all_conflicts(api: Api, params: KvConflicts, respond: Responder[Any], sink: NotificationSink) -> None:
    """Return one page of the conflicts of all keyspaces: first the unsharded ones, then the sharded ones."""

    def read() -> None:
        page = read_conflicts_page(api, params)
        if isinstance(page, RequestError):
            respond(page)
        elif page["items"] or page["next"] is not None:
            respond({**page, "next": page["next"] or SHARDED_CURSOR})
        else:
            shards = api.node.shards
            named = [definition for definition in shards.definitions.values() if shards.find(definition.name)]
            _list_conflicts(api, named, params, respond, sink)

    api.when_durable(read)


def _list_conflicts(
    api: Api,
    definitions: list[KeyspaceDefinition],
    params: KvConflicts,
    respond: Responder[Any],
    sink: NotificationSink,
) -> None:
    start = params.after or b""
    after = start.removeprefix(SHARDED_CURSOR) if start.startswith(SHARDED_CURSOR) else None
    ids = {definition.name: definition.id.to_bytes(8, "big") for definition in definitions}
    limit = min(params.limit, SCAN_ITEMS_MAX)

    def position_of(item: Undecided) -> bytes:
        return ids[item["keyspace"]] + item["key"]

    def merge(pages: dict[ShardId, Conflicts]) -> Conflicts:
        listed = [(page["items"], page["next"]) for page in pages.values()]
        items, cursor = merge_pages(listed, limit, position_of, encoded_bytes)
        return {"items": items, "next": None if cursor is None else SHARDED_CURSOR + cursor}

    parts = {
        shard: replace(
            params,
            keyspace=definition.name,
            after=after,
            limit=limit_per_shard(limit, placement_of(definition).shards),
        )
        for definition in definitions
        for shard in shards_of(definition)
    }
    ShardedRequest(api, "kv.conflicts", params, respond, sink).run_on_all(parts, merge)


def group_by_shard(definition: KeyspaceDefinition, keys: Iterable[bytes]) -> dict[ShardId, list[int]]:
    """Return the positions in `keys` of each shard's keys."""
    groups: dict[ShardId, list[int]] = {}
    for index, shard in enumerate(map(placement_of(definition).shard_of, keys)):
        groups.setdefault((definition.id, shard), []).append(index)
    return groups


def encoded_bytes(item: object) -> int:
    return len(msgpack.encode(item))
