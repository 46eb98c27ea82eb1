"""The permissions that each RPC method needs. A method that is not listed here is refused to all users."""

from collections.abc import Callable
from functools import partial
from typing import Any

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.core.blob_format import REF_MAGIC
from peernode.protocol.invalidation import Glob
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, LOCKS_KEYSPACE, normal_form
from peernode.protocol.limits import KEY_BYTES_MAX

from ..api.access.needs import ADMIN_STATUS, READ_ALL_KEYS, READ_STATUS, key_need
from ..api.access.reserved_topics import BRIDGE_TOPICS, publish_needs
from ..api.api import Api
from ..api.data.conflicts import KvConflicts, KvResolve
from ..api.data.kv import KvPut, MputItem
from ..api.data.scan import KvScan
from ..api.data.ttl_cache_methods import CacheInvalidate
from ..api.data.txn import TxnCommit, WriteParams
from ..api.report_requests import decode_request
from ..api.rpc_types import KeyParams, Needs
from ..bridge_reports import REPORTS_KEYSPACE
from ..features.blobs.methods import BlobCheck, BlobPin
from ..features.catalog import CatalogList
from ..features.events.methods import BidParams, EventRequest, EventSubscribe, parse_bid
from ..features.history.methods import KeyRangeParams
from ..features.locks.methods import LockLease, LockRelease
from ..method_table import REPORT_TOPIC
from ..service_keys import is_dns_label, service_prefix
from .cuts import CutOpen
from .keyspace import KeyspaceCreate

NeedsRule = Callable[[Api, Any], Needs]
"""Computes the needs of a request from its parsed parameters."""

READ = Level.READ
WRITE = Level.WRITE
ADMIN = Level.ADMIN


def needs_of(api: Api, method: str, params: object) -> Needs:
    rule = METHOD_NEEDS.get(method)
    return None if rule is None else rule(api, params)


def _always(*needs: Permission) -> NeedsRule:
    return lambda api, params: needs


def _key(level: Level, api: Api, params: KeyParams) -> Needs:
    return [key_need(api, level, params.keyspace, params.key)]


def _keys(level: Level, api: Api, keyspace: str, keys: list[bytes]) -> Needs:
    need = key_need(api, level, keyspace, b"key")
    return [Permission(level, Scope.KEYS, need.keyspace, key) for key in keys] if need.prefix else [need]


def _value(api: Api, params: KvPut | KvResolve) -> Needs:
    return [key_need(api, WRITE, params.keyspace, _written_prefix(params))]


def _written_prefix(write: KvPut | KvResolve | MputItem | WriteParams) -> bytes:
    """Return the key of a write, or an empty prefix if it names a blob, whose existence it would reveal."""
    return b"" if write.value and write.value.startswith(REF_MAGIC) else write.key


def _blobs(level: Level, api: Api, params: BlobCheck) -> Needs:
    """Require a grant of the whole keyspace, because its keys share their chunks."""
    return [key_need(api, level, params.keyspace)]


def _pin(api: Api, params: BlobPin) -> Needs:
    return [READ_ALL_KEYS if params.ref is None else key_need(api, READ, params.keyspace)]


def _range(api: Api, params: KvScan) -> Needs:
    return [key_need(api, READ, params.keyspace, params.prefix)]


def _history(api: Api, params: KeyRangeParams) -> Needs:
    """Require the grant to write, so that a reader sees no former passwords."""
    return [key_need(api, WRITE, params.keyspace, params.key or params.prefix or b"")]


def _catalog(api: Api, params: CatalogList) -> Needs:
    name = params.service if is_dns_label(params.service or "") else None  # the method rejects other names
    return [key_need(api, READ, DEFAULT_KEYSPACE, service_prefix(name))]


def _conflicts(api: Api, params: KvConflicts) -> Needs:
    return [READ_ALL_KEYS if params.keyspace is None else key_need(api, READ, params.keyspace, params.prefix)]


def _keyspace(level: Level) -> NeedsRule:
    return lambda api, params: [key_need(api, level, params.name)]


def _new_keyspace(api: Api, params: KeyspaceCreate) -> Needs:
    """Require the name itself, too: here the id of another keyspace would become a new name."""
    return [
        Permission(ADMIN, Scope.KEYS, normal_form(params.name)),
        key_need(api, ADMIN, params.name),
    ]


def _transaction(api: Api, params: TxnCommit) -> Needs:
    writes = [key_need(api, WRITE, write.keyspace, _written_prefix(write)) for write in params.writes]
    return writes + [key_need(api, READ, check.keyspace, check.key) for check in params.checks]


def _cut(api: Api, params: CutOpen) -> Needs:
    if params.hold or params.keyspaces is None:
        return [READ_ALL_KEYS]
    return [key_need(api, READ, name, params.prefix) for name in params.keyspaces]


def _lock(api: Api, params: LockLease | LockRelease) -> Needs:
    return [Permission(WRITE, Scope.KEYS, LOCKS_KEYSPACE, params.name)]


def _subscription(api: Api, params: EventSubscribe) -> Needs:
    """Require the literal beginning of the pattern. A wildcard never matches the beginning of a reserved topic."""
    level, prefix = WRITE if params.answers else READ, _literal_prefix(params.pattern)
    if params.answers and prefix.startswith(BRIDGE_TOPICS):
        return [Permission(WRITE, Scope.KEYS, REPORTS_KEYSPACE)]
    return [Permission(level, Scope.TOPICS, prefix=prefix)]


def _literal_prefix(pattern: bytes | None) -> bytes:
    return Glob(pattern[:KEY_BYTES_MAX]).prefix if pattern else b""  # the method rejects a longer pattern


def _request(api: Api, params: EventRequest) -> Needs:
    if params.topic.startswith(BRIDGE_TOPICS):
        return [Permission(READ, Scope.KEYS, REPORTS_KEYSPACE)]
    if params.topic != REPORT_TOPIC.encode():
        return publish_needs(params.topic) + [READ_STATUS] * (params.tags is not None)  # it reveals the tags
    request = decode_request(params.data)
    return {
        "figures": [READ_STATUS],
        "log": [ADMIN_STATUS],
        "examination": [ADMIN_STATUS],
        "trail": [ADMIN_STATUS, key_need(api, READ, request.keyspace, request.key)],
    }.get(request.about)


def _bid(api: Api, params: BidParams) -> Needs:
    """Require the right to respond on the bid's topic, which is the right that a responder's subscription needs.

    The client supplies that topic, so the requester's node checks that it is really the topic of its request.
    """
    parsed = parse_bid(params.request)
    return [Permission(WRITE, Scope.TOPICS, prefix=parsed[1].topic.encode() if parsed else b"")]


def _cached(level: Level, prefix: bytes) -> Needs:
    return [Permission(level, Scope.CACHE, prefix=prefix)]


def _invalidation(api: Api, params: CacheInvalidate) -> Needs:
    return _cached(WRITE, _literal_prefix(params.pattern) if params.key is None else params.key)


METHOD_NEEDS: dict[str, NeedsRule] = {
    "api.info": _always(),
    "auth.login": _always(),
    "auth.whoami": _always(),
    "members.list": _always(),
    "members.revocations": _always(),
    "members.roster": _always(),
    "members.reports": _always(READ_STATUS),
    "members.problems": _always(READ_STATUS),
    "members.subscribe": _always(),
    "leaf.list": _always(READ_STATUS),
    "node.status": _always(READ_STATUS),
    "node.health": _always(READ_STATUS),
    "node.ok_to_stop": _always(READ_STATUS),
    "node.log": _always(ADMIN_STATUS),
    "kv.get": partial(_key, READ),
    "kv.members": partial(_key, READ),
    "kv.put": _value,
    "kv.delete": partial(_key, WRITE),
    "kv.incr": partial(_key, WRITE),
    "kv.touch": partial(_key, WRITE),
    "kv.put_members": partial(_key, WRITE),
    "kv.resolve": _value,
    "kv.mget": lambda api, params: _keys(READ, api, params.keyspace, params.keys),
    "kv.mput": lambda api, params: _keys(WRITE, api, params.keyspace, [*map(_written_prefix, params.items)]),
    "kv.scan": _range,
    "kv.delete_prefix": lambda api, params: [key_need(api, WRITE, params.keyspace, params.prefix)],
    "kv.history": _history,
    "kv.recover": _history,
    "kv.erase": _history,
    "kv.retain": lambda api, params: [key_need(api, ADMIN, params.keyspace)],
    "kv.watch": _range,
    "kv.conflicts": _conflicts,
    "kv.token": _always(),
    "kv.keepalive": _always(),  # it affects only the keys that the connection has written
    "catalog.list": _catalog,
    "blob.check": partial(_blobs, READ),
    "blob.state": partial(_blobs, READ),
    "blob.list": partial(_blobs, READ),
    "blob.get": partial(_blobs, READ),
    "blob.begin": partial(_blobs, WRITE),
    "blob.offer": partial(_blobs, WRITE),
    "blob.put": partial(_blobs, WRITE),
    "blob.seal": partial(_blobs, WRITE),
    "blob.replicate": partial(_blobs, WRITE),
    "blob.pin": _pin,
    "blob.close": _always(),  # it works only for the connection's own handles
    "keyspace.list": _always(READ_ALL_KEYS),
    "keyspace.show": _keyspace(READ),
    "keyspace.locate": lambda api, params: [key_need(api, READ, params.name, params.key)],
    "keyspace.create": _new_keyspace,
    "keyspace.voters": _keyspace(ADMIN),
    "keyspace.primary": _keyspace(ADMIN),
    "keyspace.rebalance": _keyspace(ADMIN),
    "keyspace.keep": _keyspace(ADMIN),
    "keyspace.drop": _keyspace(ADMIN),
    "txn.commit": _transaction,
    "cut.open": _cut,
    "cut.read": _always(),  # it works only for the connection's own cut
    "txn.status": _always(ADMIN_STATUS),
    "txn.list": _always(ADMIN_STATUS),
    "lock.acquire": _lock,
    "lock.renew": _lock,
    "lock.release": _lock,
    "sync.status": _always(READ_STATUS),
    "sync.keys": _range,
    "sync.wait": lambda api, params: [] if params.keyspaces == () else [READ_ALL_KEYS],
    "store.info": _always(READ_ALL_KEYS),
    "store.check": _always(READ_ALL_KEYS),
    "event.publish": lambda api, params: publish_needs(params.topic),
    "event.subscribe": _subscription,
    "event.request": _request,
    "event.permit": _bid,
    "event.answer": _bid,
    "event.reply": _always(),  # it works only for a request that a checked subscription has received
    "cache.get": lambda api, params: _cached(READ, params.key),
    "cache.put": lambda api, params: _cached(WRITE, params.key),
    "cache.delete": lambda api, params: _cached(WRITE, params.key),
    "cache.invalidate": _invalidation,
    "cache.clear": _always(Permission(WRITE, Scope.CACHE)),
    "cache.stats": _always(READ_STATUS),
    "cache.subscribe": lambda api, params: _cached(READ, _literal_prefix(params.pattern)),
    "bridge.heartbeat": _always(Permission(WRITE, Scope.KEYS, REPORTS_KEYSPACE)),
    "bridge.sent": lambda api, params: [key_need(api, WRITE, params.keyspace)],
    "bridge.senders": _always(Permission(READ, Scope.KEYS, REPORTS_KEYSPACE)),
    "bridge.lost": _always(Permission(WRITE, Scope.KEYS, REPORTS_KEYSPACE)),
    "bridge.state": _always(Permission(WRITE, Scope.KEYS, REPORTS_KEYSPACE)),
}
