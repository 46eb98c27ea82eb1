"""What the dashboard shows of the cluster's clients: their locks, registered services, bridges and logins.

Each list covers the ranges that the caller may read. It has `items`, and `more` if a limit has cut it short.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, NotRequired, TypedDict

import trio

from peernode.protocol.commit.lock_record import decode_lock
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, LOCKS_KEYSPACE

from ....api.access.control import ACCESS, ClientOrigin, Login
from ....api.access.needs import ADMIN_STATUS
from ....api.api import Api
from ....api.display_names import name_of
from ....bridge_reports import REPORTS_KEYSPACE
from ....features.catalog import instance_view
from ....limits import (
    DASHBOARD_BRIDGES_MAX,
    DASHBOARD_EPHEMERAL_KEYS_MAX,
    DASHBOARD_PREVIEW_BYTES,
    DASHBOARD_ROWS_MAX,
    DASHBOARD_SCAN_BYTES_MAX,
    DASHBOARD_SCANS_MAX,
)
from ..api_adapter import call_for
from ..lock_routes import holder_view
from ..messages import HttpError, HttpRequest, HttpResponse, encode_json
from .bridges import bridge_rows, stored_row
from .grants import is_allowed, keyspace_names, may_read, readable_prefixes

LEAF_LOGINS_MAX = 10
"""The most leaves whose logins the dashboard lists in separate rows."""

Row = dict[str, object]


class Listing(TypedDict):
    """A bounded list. `error` says why it could not be read."""

    items: Sequence[Row]
    more: bool
    error: NotRequired[str]


class ClientsOverview(TypedDict):
    locks: Listing | None
    bridges: Listing | None
    services: Listing
    logins: Listing
    keyspaces: list[str]
    keys_are_metered: bool


async def clients(api: Api, request: HttpRequest) -> Annotated[HttpResponse, ClientsOverview]:
    """Return the held `locks`, registered `services`, running `bridges` and `keyspaces` within the caller's grants,
    and this node's `logins`. A list is null if no grant covers any of it."""
    document = {
        "locks": await _scan(api, request, LOCKS_KEYSPACE, partial(_lock_row, api)),
        "bridges": await _bridges(api, request),
        "services": _services(api, request.login),
        "logins": _logins(api, request.login),
        "keyspaces": keyspace_names(api, request.login),
        "keys_are_metered": _keys_are_metered(api),
    }
    return HttpResponse(encode_json(document))


def _keys_are_metered(api: Api) -> bool:
    """Return whether listing keys or conflicts can use a metered link, to reach a shard or a primary."""
    metered = {member.node for member in api.node.members.values() if member.record.is_metered}
    for keyspace in api.node.keyspaces():
        if keyspace.placement:
            servers = {node for location in api.node.claims.locations(keyspace.id) for node in location.ready}
        elif keyspace.rules.has_primary:
            servers = {voter.node for voter in api.node.voters(keyspace.id)}
        else:
            continue
        if api.node.record.is_metered or servers & metered:
            return True
    return False


async def _scan(
    api: Api,
    request: HttpRequest,
    keyspace: str,
    row_of: Callable[[bytes, bytes], Row | None],
    rows_max: int = DASHBOARD_ROWS_MAX,
) -> Listing | None:
    if not (prefixes := readable_prefixes(request.login, keyspace)):
        return None
    rows: list[Row] = []
    after, size = None, 0
    for _ in range(DASHBOARD_SCANS_MAX):
        params = {"keyspace": keyspace, "prefix": prefixes[0], "after": after, "limit": DASHBOARD_ROWS_MAX}
        try:
            page = await call_for(api, request, "kv.scan", params)
        except HttpError as problem:
            return {"items": [], "more": False, "error": problem.error.message}
        rows += filter(None, (row_of(item["key"], item["value"] or b"") for item in page["items"]))
        size += sum(len(item["value"] or b"") for item in page["items"])
        if (after := page["next"]) is None:
            del prefixes[0]
        if not prefixes or len(rows) > rows_max or size >= DASHBOARD_SCAN_BYTES_MAX:
            break
        await trio.lowlevel.checkpoint()
    return _listing(rows, more=bool(prefixes), rows_max=rows_max)


def _lock_row(api: Api, name: bytes, value: bytes) -> Row | None:
    lease = decode_lock(value)
    return holder_view(api, name) if lease is not None and lease.holder else None


async def _bridges(api: Api, request: HttpRequest) -> Listing | None:
    if (
        listing := await _scan(api, request, REPORTS_KEYSPACE, stored_row, DASHBOARD_BRIDGES_MAX)
    ) is not None:
        is_complete = not listing["more"] and may_read(request.login, REPORTS_KEYSPACE)
        stored = listing["items"]
        listing["items"] = await bridge_rows(api, request, stored, is_complete=is_complete)
        if stored and not listing["items"]:
            listing["error"] = (
                "The bridges' reports cannot be read: see peernode files status, and sql status."
            )
    return listing


def _services(api: Api, login: Login | None) -> Listing:
    """List the ephemeral keys, which `peernode register` and `set --while-alive` write."""
    rows: dict[tuple[str, bytes], Row] = {}
    size, more = 0, False
    for count, (keyspace, entry) in enumerate(api.store.queries.ephemeral_entries()):
        if more := count == DASHBOARD_EPHEMERAL_KEYS_MAX or size >= DASHBOARD_SCAN_BYTES_MAX:
            break
        size += len(value := entry.value or b"")
        if keyspace and keyspace != REPORTS_KEYSPACE and may_read(login, keyspace, entry.key):
            rows[keyspace, entry.key] = {
                "keyspace": keyspace,
                "key": entry.key,
                "value": value[:DASHBOARD_PREVIEW_BYTES].decode(errors="backslashreplace"),
                "node": name_of(api, entry.node),
            }
            if keyspace == DEFAULT_KEYSPACE and (instance := instance_view(api, entry)) is not None:
                rows[keyspace, entry.key]["instance"] = instance
    return _listing([rows[key] for key in sorted(rows)], more=more)


def _logins(api: Api, caller: Login | None) -> Listing:
    """Count the connections of each user.

    To see other users' connections, the caller needs the same grant as for the audit log. More than `LEAF_LOGINS_MAX`
    rows of leaves would crowd out the other users, so they are merged into one row without a user.
    """
    only_user = None if caller is None or is_allowed(caller, ADMIN_STATUS) else caller.user
    counts = Counter(
        (login.user, login.origin) for login in ACCESS.get(api).logins if only_user in (None, login.user)
    )
    if len(leaves := [count for count in counts if count[1].frontend == "leaf"]) > LEAF_LOGINS_MAX:
        counts["", ClientOrigin("leaf")] = sum(map(counts.pop, leaves))
    return _listing(
        [
            {"user": user, **origin._asdict(), "connections": count}
            for (user, origin), count in sorted(counts.items())
        ]
    )


def _listing(rows: Sequence[Row], *, more: bool = False, rows_max: int = DASHBOARD_ROWS_MAX) -> Listing:
    return {"items": rows[:rows_max], "more": more or len(rows) > rows_max}
