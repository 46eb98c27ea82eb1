"""The method table of the local socket.

Each row has a name, the shape of the parameters, and a function that answers at once or later.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from peernode.protocol.errors import Refused

from ...api import (
    amend,
    cache,
    cluster,
    conflicts,
    event,
    faults,
    keyspace,
    kv,
    lock,
    members,
    status,
    store,
    sync,
    tags,
    ticket,
    tracking,
    txn,
    watch,
)
from ...api.api import Api
from ...api.notices import Outlet
from ...api.params import Answer, NoParams, Params
from ...api.session import in_session
from ...catalogue import CATALOGUE
from ...version import VERSION
from .params import read

if TYPE_CHECKING:
    from ...client.answers import Info


def api_info(api: Api, _: NoParams, answer: Answer[Info]) -> None:
    config = api.node.config
    protocol = [config.protocol_min, config.protocol_max]
    answer({"version": VERSION, "protocol": protocol, "methods": sorted(methods_of(api))})


class Method(msgspec.Struct, frozen=True):
    params: type[Params]
    call: Callable[[Api, Any, Answer[Any]], None]


class Subscribing(msgspec.Struct, frozen=True):
    """A method that may send notifications after its answer."""

    params: type[Params]
    call: Callable[[Api, Any, Answer[Any], Outlet], None]


def offered(name: str, method: Method | Subscribing) -> Method | Subscribing:
    """A method as clients call it: in their session, if it has one."""
    kind = CATALOGUE[name]
    if kind.after is None:
        return method
    return msgspec.structs.replace(method, call=in_session(method.call, kind.after, reads=kind.reads))


PLAIN: dict[str, Method | Subscribing] = {
    "api.info": Method(NoParams, api_info),
    "node.status": Method(NoParams, status.status),
    "node.health": Method(NoParams, status.health),
    "node.tags": Method(tags.NodeTags, tags.tags),
    "members.list": Method(NoParams, members.list_all),
    "members.subscribe": Subscribing(members.MembersSubscribe, members.subscribe),
    "kv.put": Subscribing(kv.KvPut, kv.put),
    "kv.get": Subscribing(kv.KvGet, tracking.get_for),
    "kv.delete": Method(kv.KvDelete, kv.delete),
    "kv.incr": Method(amend.KvIncr, amend.incr),
    "kv.touch": Method(amend.KvTouch, amend.touch),
    "kv.mput": Method(kv.KvMput, kv.mput),
    "kv.mget": Method(kv.KvMget, kv.mget),
    "kv.scan": Method(kv.KvScan, kv.scan),
    "kv.conflicts": Method(conflicts.KvConflicts, conflicts.conflicts),
    "kv.resolve": Method(conflicts.KvResolve, conflicts.resolve),
    "kv.token": Method(kv.KvToken, kv.token),
    "kv.watch": Subscribing(watch.KvWatch, watch.watch),
    "keyspace.create": Method(keyspace.KeyspaceCreate, keyspace.create),
    "keyspace.list": Method(keyspace.KeyspaceList, keyspace.list_all),
    "keyspace.show": Method(keyspace.KeyspaceShow, keyspace.show),
    "keyspace.voters": Method(keyspace.KeyspaceVoters, keyspace.voters),
    "keyspace.primary": Method(keyspace.KeyspacePrimary, keyspace.primary),
    "keyspace.keep": Method(keyspace.KeyspaceChoice, keyspace.keep),
    "keyspace.drop": Method(keyspace.KeyspaceChoice, keyspace.drop),
    "keyspace.vouch": Method(NoParams, keyspace.vouch),
    "txn.commit": Method(txn.TxnCommit, txn.commit),
    "txn.status": Method(txn.TxnStatus, txn.status),
    "txn.list": Method(NoParams, txn.list_doubtful),
    "lock.acquire": Method(lock.LockAcquire, lock.acquire),
    "lock.renew": Method(lock.LockRenew, lock.renew),
    "lock.release": Method(lock.LockRelease, lock.release),
    "sync.status": Method(NoParams, sync.status),
    "sync.keys": Method(sync.SyncKeys, sync.keys),
    "sync.skip": Method(NoParams, sync.skip),
    "store.check": Method(store.StoreCheck, store.check),
    "store.seen": Method(NoParams, store.seen),
    "event.publish": Method(event.EventPublish, event.publish),
    "event.subscribe": Subscribing(event.EventSubscribe, event.subscribe),
    "event.request": Method(event.EventRequest, event.request),
    "event.reply": Subscribing(event.EventReply, event.reply),
    "cache.put": Method(cache.CachePut, cache.put),
    "cache.get": Method(cache.CacheKey, cache.get),
    "cache.delete": Method(cache.CacheKey, cache.delete),
    "cache.invalidate": Method(cache.CacheInvalidate, cache.invalidate),
    "cache.clear": Method(NoParams, cache.clear),
    "cache.stats": Method(NoParams, cache.stats),
    "cache.subscribe": Subscribing(cache.CacheSubscribe, cache.subscribe),
    "ticket.create": Method(ticket.TicketCreate, ticket.create),
    "ticket.list": Method(NoParams, ticket.list_all),
    "ticket.revoke": Method(ticket.TicketRevoke, ticket.revoke),
    "cluster.join": Method(cluster.ClusterJoin, cluster.join),
    "cluster.leave": Method(NoParams, cluster.leave),
    "cluster.forget": Method(cluster.ClusterForget, cluster.forget),
    "cluster.revoke": Method(cluster.ClusterRevoke, cluster.revoke),
    "faults.reload": Method(NoParams, faults.reload),
}
"""Each method as it is without a session. What else is known of it stands in the catalogue."""

FAULT_METHODS = {name: offered(name, method) for name, method in PLAIN.items()}
"""The methods of a daemon with a fault point (see peernode/engine/faults.py)."""

METHODS = {name: method for name, method in FAULT_METHODS.items() if not name.startswith("faults.")}


def methods_of(api: Api) -> dict[str, Method | Subscribing]:
    return METHODS if api.runtime.faults is None else FAULT_METHODS


def call(
    api: Api, name: str, params: object, answer: Answer[Any], outlet: Outlet, is_owner: bool = True
) -> None:
    """Find the method, check its parameters, and call it. Notifications that it causes go to `outlet`."""
    method = methods_of(api).get(name)
    if method is None:
        answer(Refused("unknown_method", f"there is no method {name!r}", "api.info lists the methods"))
        return
    if not (is_owner or CATALOGUE[name].is_shared):
        answer(
            Refused(
                "not_allowed", f"{name} is for the daemon's own user and root", "ask who runs this daemon"
            )
        )
        return
    try:
        checked = read(method.params, params)
    except (msgspec.ValidationError, TypeError) as error:
        text = str(error).replace("Expected `bytes`", "Expected `bytes` or text")
        answer(Refused("invalid", f"{name}: {text}"))
        return
    if isinstance(method, Subscribing):
        method.call(api, checked, answer, outlet)
    else:
        method.call(api, checked, answer)
