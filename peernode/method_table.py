"""The table of all RPC methods and their properties, shared by frontends, clients and the documentation."""

from __future__ import annotations

from typing import NamedTuple


class MethodSpec(NamedTuple):
    """The properties of an RPC method that determine its routing and authorization.

    - `is_read_only`: the method changes nothing, so it may be retried on another node.
    - `token_param`: the parameter that takes a session token, if any (see `peernode/api/session_tokens.py`).
    - `is_node_local`: the method concerns state that only the called node has.
    - `is_shared`: users admitted by `run --socket-group` may call the method. This covers all use of the cluster,
      but nothing that changes its membership or consensus settings, or stops this node.
    - `function`: the handler's dotted path in `api/`, if it differs from the method's name.

    The grants that a logged-in user needs for each method are in api/access/method_needs.py.
    """

    is_read_only: bool = False
    token_param: str | None = None
    is_node_local: bool = False
    is_shared: bool = False
    function: str = ""

    def handled_by(self, function: str) -> MethodSpec:
        return self._replace(function=function)


QUERY = MethodSpec(is_read_only=True, is_shared=True)
ACTION = MethodSpec(is_shared=True)
READ, WRITE = QUERY._replace(token_param="after"), ACTION._replace(token_param="after")
PAGE = QUERY._replace(token_param="after_token")
"""A paginated read. Its `after` parameter is a key, so the session token is passed in `after_token`."""
NODE_LOCAL = ACTION._replace(is_node_local=True)
NODE_QUERY = QUERY._replace(is_node_local=True)
ADMIN = MethodSpec()

METHOD_TABLE = {
    "api.info": QUERY.handled_by("admin.status.info"),
    "auth.login": NODE_LOCAL.handled_by("access.auth.login"),
    "auth.whoami": QUERY.handled_by("access.auth.whoami"),
    "node.status": QUERY.handled_by("admin.status.status"),
    "node.health": QUERY.handled_by("admin.status.health"),
    "node.ok_to_stop": NODE_QUERY.handled_by("admin.claims.ok_to_stop"),
    "node.log": NODE_QUERY.handled_by("admin.log.log"),
    "node.tags": MethodSpec(is_node_local=True).handled_by("admin.tags.tags"),
    "members.list": QUERY.handled_by("admin.members.list_all"),
    "members.subscribe": QUERY.handled_by("admin.members.subscribe"),
    "kv.put": WRITE.handled_by("data.kv.put"),
    "kv.get": READ.handled_by("data.read_tracking.get_for"),
    "kv.delete": WRITE.handled_by("data.kv.delete"),
    "kv.incr": WRITE.handled_by("data.incr_touch.incr"),
    "kv.touch": WRITE.handled_by("data.incr_touch.touch"),
    "kv.mput": WRITE.handled_by("data.kv.mput"),
    "kv.mget": READ.handled_by("data.kv.mget"),
    "kv.scan": PAGE.handled_by("data.scan.scan"),
    "kv.members": PAGE.handled_by("data.collections.members"),
    "kv.put_members": WRITE.handled_by("data.collections.put_members"),
    "kv.conflicts": PAGE.handled_by("data.conflicts.conflicts"),
    "kv.resolve": WRITE.handled_by("data.conflicts.resolve"),
    "kv.token": READ.handled_by("data.kv.token"),
    "kv.watch": READ.handled_by("data.watch.watch"),
    "blob.check": NODE_QUERY.handled_by("blobs.methods.check"),
    "blob.begin": NODE_LOCAL.handled_by("blobs.methods.begin"),
    "blob.offer": NODE_LOCAL.handled_by("blobs.methods.offer"),
    "blob.put": NODE_LOCAL.handled_by("blobs.methods.put"),
    "blob.seal": NODE_LOCAL.handled_by("blobs.methods.seal"),
    "blob.replicate": NODE_LOCAL.handled_by("blobs.methods.replicate"),
    "blob.pin": NODE_LOCAL.handled_by("blobs.methods.pin"),
    "blob.close": NODE_LOCAL.handled_by("blobs.methods.close"),
    "blob.state": NODE_QUERY.handled_by("blobs.methods.state"),
    "blob.list": NODE_QUERY.handled_by("blobs.methods.list_chunks"),
    "blob.get": NODE_QUERY.handled_by("blobs.methods.get"),
    "keyspace.create": MethodSpec(token_param="after").handled_by("admin.keyspace.create"),
    "keyspace.list": READ.handled_by("admin.keyspace.list_all"),
    "keyspace.show": READ.handled_by("admin.keyspace.show"),
    "keyspace.voters": ADMIN.handled_by("admin.keyspace.voters"),
    "keyspace.primary": ADMIN.handled_by("admin.keyspace.primary"),
    "keyspace.locate": QUERY.handled_by("admin.placement.locate"),
    "keyspace.rebalance": ADMIN.handled_by("admin.placement.rebalance"),
    "keyspace.keep": ADMIN.handled_by("admin.keyspace.keep"),
    "keyspace.drop": ADMIN.handled_by("admin.keyspace.drop"),
    "keyspace.vouch": ADMIN.handled_by("admin.keyspace.vouch"),
    "txn.commit": WRITE.handled_by("data.txn.commit"),
    "txn.status": QUERY.handled_by("data.txn.status"),
    "txn.list": QUERY.handled_by("data.txn.list_doubtful"),
    "lock.acquire": NODE_LOCAL.handled_by("data.lock.acquire"),
    "lock.renew": NODE_LOCAL.handled_by("data.lock.renew"),
    "lock.release": NODE_LOCAL.handled_by("data.lock.release"),
    "sync.status": QUERY.handled_by("admin.replication_status.status"),
    "sync.keys": QUERY.handled_by("admin.replication_status.keys"),
    "sync.wait": NODE_QUERY.handled_by("admin.claims.wait"),
    "sync.skip": ADMIN.handled_by("admin.replication_status.skip"),
    "store.info": NODE_QUERY.handled_by("admin.status.store_info"),
    "store.check": NODE_QUERY.handled_by("admin.store_check.check"),
    "store.seen": MethodSpec(is_node_local=True).handled_by("admin.store_check.seen"),
    "event.publish": ACTION.handled_by("data.event.publish"),
    "event.subscribe": ACTION.handled_by("data.event.subscribe"),
    "event.request": ACTION.handled_by("data.event.request"),
    "event.reply": ACTION.handled_by("data.event.reply"),
    "cache.put": NODE_LOCAL.handled_by("data.ttl_cache_methods.put"),
    "cache.get": NODE_LOCAL.handled_by("data.ttl_cache_methods.get"),
    "cache.delete": NODE_LOCAL.handled_by("data.ttl_cache_methods.delete"),
    "cache.invalidate": NODE_LOCAL.handled_by("data.ttl_cache_methods.invalidate"),
    "cache.clear": NODE_LOCAL.handled_by("data.ttl_cache_methods.clear"),
    "cache.stats": NODE_LOCAL.handled_by("data.ttl_cache_methods.stats"),
    "cache.subscribe": NODE_LOCAL.handled_by("data.ttl_cache_methods.subscribe"),
    "bridge.heartbeat": NODE_LOCAL.handled_by("admin.bridge_heartbeat.heartbeat"),
    "ticket.create": ADMIN.handled_by("admin.ticket.create"),
    "ticket.list": ADMIN.handled_by("admin.ticket.list_all"),
    "ticket.revoke": ADMIN.handled_by("admin.ticket.revoke"),
    "secret.retire": ADMIN.handled_by("admin.secret.retire"),
    "user.add": ADMIN.handled_by("access.user.add"),
    "user.remove": ADMIN.handled_by("access.user.remove"),
    "user.grant": ADMIN.handled_by("access.user.grant"),
    "user.ungrant": ADMIN.handled_by("access.user.ungrant"),
    "user.password": ADMIN.handled_by("access.user.password"),
    "user.revoke": ADMIN.handled_by("access.user.revoke"),
    "user.list": ADMIN.handled_by("access.user.list_all"),
    "user.log": ADMIN.handled_by("access.user.log"),
    "cluster.join": ADMIN.handled_by("admin.membership_changes.join"),
    "cluster.leave": ADMIN.handled_by("admin.membership_changes.leave"),
    "cluster.forget": ADMIN.handled_by("admin.membership_changes.forget"),
    "cluster.revoke": ADMIN.handled_by("admin.membership_changes.revoke"),
    "faults.reload": ADMIN.handled_by("admin.fault_injection.reload"),
}
TEST_ONLY_METHODS = {"faults.reload"}
"""The methods that exist only if fault injection is enabled: see runtime/fault_injection.py."""

KEY_METHODS = frozenset(
    name
    for name in METHOD_TABLE
    if name.startswith(("kv.", "blob.", "lock.", "txn.commit", "sync.keys", "sync.wait", "keyspace.create"))
)
"""The methods that need a replica of the keys. A witness has no full replica, and rejects them."""

REPORT_TOPIC = "peernode-report"
"""The event topic on which the daemons themselves reply with diagnostics: see api/diagnostics/report_responder.py."""
