"""The data of the dashboard's key browser: one level of the tree of prefixes, and the key that is being edited.

Both are read through API methods, which check the caller's grants and reach the shards of other members.
"""

import re
from typing import Annotated, Any

import trio

from peernode.protocol.collections.packed import packed_kind
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.keyspaces.policies import FWW, LWW
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

from ....api.api import Api
from ....limits import DASHBOARD_ROWS_MAX, DASHBOARD_SCAN_BYTES_MAX, DASHBOARD_SCANS_MAX
from ..api_adapter import call_for, params_of
from ..messages import HttpError, HttpRequest, HttpResponse, encode_json
from .answers import KeyDetails, PrefixPage

SLASH, SLASH_OR_COLON = re.compile(rb"/"), re.compile(rb"[/:]")
VERSION_FIELDS = 4
"""The number of fields in the version of a plain value. A counter's version also contains its sum."""


async def prefixes(api: Api, request: HttpRequest) -> Annotated[HttpResponse, PrefixPage]:
    """List one page of the prefixes that are one level below `prefix`. Pass the response's `next` field as `after`
    until it is null, even if a page is empty."""
    params: dict[str, Any] = params_of(request, "kv.scan") | {"skip_damaged": True}
    parent, after = params.get("prefix", b""), params.get("after")
    children: dict[bytes, None] = {}
    limit, size = 1, 0
    for _ in range(DASHBOARD_SCANS_MAX):
        page = await call_for(api, request, "kv.scan", params | {"after": after, "limit": limit})
        children |= {child: None for item in page["items"] if (child := child_prefix(parent, item["key"]))}
        if (after := page["next"]) is None:
            break
        # This is a skip scan: the other keys below a known prefix are never read.
        if (last := child_prefix(parent, after)) in children:
            after, limit = last.ljust(KEY_BYTES_MAX, b"\xff"), 1
        else:
            limit = min(4 * limit, DASHBOARD_ROWS_MAX)
        size += sum(
            VALUE_BYTES_MAX if item["value"] is None else len(item["value"]) for item in page["items"]
        )
        if len(children) >= DASHBOARD_ROWS_MAX or size >= DASHBOARD_SCAN_BYTES_MAX:
            break
        await trio.lowlevel.checkpoint()
    return HttpResponse(encode_json({"items": [{"prefix": child} for child in children], "next": after}))


def child_prefix(parent: bytes, key: bytes) -> bytes:
    """Return `key` up to its first separator after `parent`, or no bytes if it has none.

    A colon separates, as is usual in Redis, but not after a slash, where it is often part of an address.
    """
    separator = (SLASH if b"/" in parent else SLASH_OR_COLON).search(key, len(parent))
    return key[: separator.end()] if separator else b""


async def key_details(api: Api, request: HttpRequest) -> Annotated[HttpResponse, KeyDetails]:
    """Return a key as `kv.get` does, with its keyspace's `policy` and its `type`: string, counter, hash, set or zset.
    A collection has its first `members` instead of a value, and no version if it is too large to compare."""
    params = params_of(request, "kv.get")
    keyspace = params.get("keyspace", DEFAULT_KEYSPACE)
    try:
        item = await call_for(api, request, "kv.get", params)
    except HttpError as problem:
        if problem.error.code != "too_large":
            raise
        item = {"value": None, "version": None}
    if item["value"] is None or packed_kind(item["value"]) is not None:
        page = {"keyspace": keyspace, "key": params["key"], "limit": DASHBOARD_ROWS_MAX}
        details = await call_for(api, request, "kv.members", page) | {"value": None}
    else:
        details = {"type": "counter" if _is_counter(item) else "string"}
    name = api.node.canonical_keyspace_name(keyspace)
    policy = next((keyspace.policy for keyspace in api.node.keyspaces() if keyspace.name == name), LWW)
    # A read of an fww key succeeds despite its other versions, so no error carries their context.
    if policy == FWW and isinstance(
        entry := api.store.queries.get(name, params["key"], api.now()), MergedEntry
    ):
        details["context"] = entry.context
    return HttpResponse(encode_json(item | details | {"keyspace": name, "policy": policy}))


def _is_counter(item: dict[str, Any]) -> bool:
    return len(item["version"].split("-")) > VERSION_FIELDS
