"""The table of all RPC methods and their properties, shared by frontends, clients and the documentation."""

from typing import Any, NamedTuple


class MethodSpec(NamedTuple):
    """The properties of an RPC method that clients, frontends and shard routing need to know.

    Two tables are separate, so that each can be audited alone: admin/method_needs.py has the grants that a user needs
    for each method, and features/access/redaction.py the parts of responses that a user may not see.
    """

    is_read_only: bool = False
    """The method changes nothing, so it may be retried on another node."""
    token_param: str | None = None
    """The parameter that takes a session token, if any: see api/session_tokens.py."""
    reads_store: bool = False
    """The method finds its keys by a scan, so the writes of a session token must be stored, and not only staged."""
    is_node_local: bool = False
    """The method concerns state that only the called node has."""
    is_shared: bool = False
    """Users admitted by `run --socket-group` may call the method.

    This covers all use of the cluster, but nothing that changes its membership or consensus settings, or stops this
    node.
    """
    function: str = ""
    """The dotted path of the handler, relative to `peernode`."""
    is_anonymous: bool = False
    """The method needs no login on a node with `--require-user`."""
    is_test_only: bool = False
    """The method exists only if fault injection is enabled: see runtime/fault_injection.py."""
    needs_keys: bool = False
    """The method needs a replica of the keys. A witness has no full replica, and rejects it."""
    handles_chunk: bool = False
    """The method handles a chunk in the background, whose size counts against the client's limit from the start."""
    shares_turn: bool = False
    """The calls of all HTTP connections that are ready together share one turn of the core."""
    http_alternative: str = ""
    """What an HTTP client can do instead, if the method's effect belongs to a socket connection."""
    sharded: str = ""
    """How a request for a sharded keyspace is routed: `AT_KEY`, or the path of a function in `features/sharding/`.

    If this is empty, the method runs on the root store, which rejects the name of a sharded keyspace.
    """
    all_keyspaces: str = ""
    """The function in `features/sharding/` that includes all sharded keyspaces when a request names no keyspace."""
    on_replica: str = ""
    """The function that a shard replica runs for the method, if that is not the handler."""

    def handled_by(self, function: str, **properties: Any) -> MethodSpec:
        return self._replace(function=function, **properties)


AT_KEY = "at_key"
"""Routes a request to a replica of the shard that holds its `key`."""
USE_SOCKET = "use the socket API"

QUERY = MethodSpec(is_read_only=True, is_shared=True)
ACTION = MethodSpec(is_shared=True)
READ = QUERY._replace(token_param="after", needs_keys=True)
WRITE = ACTION._replace(token_param="after", needs_keys=True)
PAGE = READ._replace(token_param="after_token")
"""A paginated read. Its `after` parameter is a key, so the session token is passed in `after_token`."""
PAGED_WRITE = WRITE._replace(token_param="after_token", reads_store=True)
NODE_LOCAL = ACTION._replace(is_node_local=True)
NODE_QUERY = QUERY._replace(is_node_local=True)
BLOB_ACTION = NODE_LOCAL._replace(needs_keys=True, http_alternative=USE_SOCKET)
BLOB_QUERY = BLOB_ACTION._replace(is_read_only=True)
SCAN_OF_CUT = NODE_LOCAL._replace(needs_keys=True, http_alternative=USE_SOCKET)
ADMIN = MethodSpec()
ADMIN_QUERY = ADMIN._replace(is_read_only=True)

METHOD_TABLE = {
    "api.info": QUERY.handled_by("admin.status.info", is_anonymous=True),
    "auth.login": NODE_LOCAL.handled_by(
        "features.access.auth.login",
        is_anonymous=True,
        http_alternative="send this header with every request: Authorization: Bearer PASSWORD",
    ),
    "auth.whoami": QUERY.handled_by("features.access.auth.whoami"),
    "node.status": QUERY.handled_by("admin.status.status"),
    "node.health": QUERY.handled_by("admin.status.health"),
    "node.ok_to_stop": NODE_QUERY.handled_by("admin.claims.methods.ok_to_stop"),
    "node.log": NODE_QUERY.handled_by("admin.log.log"),
    "node.tags": ADMIN.handled_by("admin.tags.tags", is_node_local=True),
    "members.list": QUERY.handled_by("admin.members.list_all"),
    "members.revocations": QUERY.handled_by("admin.members.revocations"),
    "members.roster": QUERY.handled_by("admin.members.roster"),
    "members.reports": NODE_QUERY.handled_by("admin.diagnostics.member_reports.reports"),
    "members.problems": NODE_QUERY.handled_by("admin.diagnostics.site_monitor.problems"),
    "members.subscribe": QUERY.handled_by("admin.members.subscribe", http_alternative=USE_SOCKET),
    "leaf.list": QUERY.handled_by("features.leaves.listing.list_page", needs_keys=True),
    "kv.put": WRITE.handled_by("api.data.kv.put", sharded=AT_KEY, shares_turn=True),
    "kv.get": READ.handled_by("api.data.read_tracking.get_for", sharded=AT_KEY, on_replica="api.data.kv.get"),
    "kv.delete": WRITE.handled_by("api.data.kv.delete", sharded=AT_KEY, shares_turn=True),
    "kv.incr": WRITE.handled_by("api.data.incr_touch.incr", sharded=AT_KEY, shares_turn=True),
    "kv.touch": WRITE.handled_by("api.data.incr_touch.touch", sharded=AT_KEY, shares_turn=True),
    "kv.mput": WRITE.handled_by("api.data.kv.mput", sharded="multi_key.mput", shares_turn=True),
    "kv.mget": READ.handled_by("api.data.kv.mget", sharded="multi_key.mget"),
    "kv.scan": PAGE.handled_by("api.data.scan.scan", sharded="multi_key.scan"),
    "kv.delete_prefix": PAGED_WRITE.handled_by(
        "admin.delete_prefix.delete_prefix",
        sharded="multi_key.delete_prefix",
        on_replica="features.delete_prefix.delete_prefix",
    ),
    "kv.history": PAGE.handled_by("features.history.methods.history"),
    "kv.recover": PAGED_WRITE.handled_by("features.history.recovery.recover"),
    "kv.erase": PAGED_WRITE.handled_by("features.history.methods.erase"),
    "kv.retain": ADMIN.handled_by("features.history.methods.retain", token_param="after", needs_keys=True),
    "kv.members": PAGE.handled_by("api.data.collections.members", sharded=AT_KEY),
    "kv.put_members": WRITE.handled_by("api.data.collections.put_members", sharded=AT_KEY),
    "kv.conflicts": PAGE.handled_by(
        "api.data.conflicts.conflicts", sharded="multi_key.conflicts", all_keyspaces="multi_key.all_conflicts"
    ),
    "kv.resolve": WRITE.handled_by("api.data.conflicts.resolve", sharded=AT_KEY),
    "kv.token": READ.handled_by("api.data.kv.token", all_keyspaces="tokens.token"),
    "kv.watch": READ.handled_by(
        "api.data.watch.watch",
        sharded="watch.watch",
        on_replica="features.sharding.watch.serve_poll",
        http_alternative="use GET /v1/watch",
    ),
    "kv.keepalive": NODE_LOCAL.handled_by("api.data.keepalive.keepalive", http_alternative=USE_SOCKET),
    "catalog.list": PAGE.handled_by("features.catalog.list_page"),
    "blob.check": BLOB_QUERY.handled_by("features.blobs.methods.check"),
    "blob.begin": BLOB_ACTION.handled_by("features.blobs.methods.begin"),
    "blob.offer": BLOB_ACTION.handled_by("features.blobs.methods.offer", handles_chunk=True),
    "blob.put": BLOB_ACTION.handled_by("features.blobs.methods.put", handles_chunk=True),
    "blob.seal": BLOB_ACTION.handled_by("features.blobs.methods.seal"),
    "blob.replicate": BLOB_ACTION.handled_by("features.blobs.methods.replicate"),
    "blob.pin": BLOB_ACTION.handled_by("features.blobs.methods.pin"),
    "blob.close": BLOB_ACTION.handled_by("features.blobs.methods.close"),
    "blob.state": BLOB_QUERY.handled_by("features.blobs.methods.state"),
    "blob.list": BLOB_QUERY.handled_by("features.blobs.methods.list_chunks", handles_chunk=True),
    "blob.get": BLOB_QUERY.handled_by("features.blobs.methods.get", handles_chunk=True),
    "keyspace.create": ADMIN.handled_by("admin.keyspace.create", token_param="after", needs_keys=True),
    "keyspace.list": QUERY.handled_by("admin.keyspace.list_all", token_param="after"),
    "keyspace.show": QUERY.handled_by("admin.keyspace.show", token_param="after"),
    "keyspace.voters": ADMIN.handled_by("admin.keyspace.voters"),
    "keyspace.primary": ADMIN.handled_by("admin.keyspace.primary"),
    "keyspace.locate": QUERY.handled_by("admin.placement.locate"),
    "keyspace.rebalance": ADMIN.handled_by("admin.placement.rebalance"),
    "keyspace.keep": ADMIN.handled_by("admin.keyspace.keep"),
    "keyspace.drop": ADMIN.handled_by("admin.keyspace.drop"),
    "keyspace.vouch": ADMIN.handled_by("admin.keyspace.vouch"),
    "txn.commit": WRITE.handled_by("api.data.txn.commit"),
    "cut.open": SCAN_OF_CUT.handled_by("admin.cuts.open_cut"),
    "cut.read": SCAN_OF_CUT.handled_by("admin.cuts.read_cut"),
    "txn.status": QUERY.handled_by("admin.txn_status.status"),
    "txn.list": QUERY.handled_by("admin.txn_status.list_doubtful"),
    "lock.acquire": NODE_LOCAL.handled_by("features.locks.waiting.acquire", needs_keys=True),
    "lock.renew": NODE_LOCAL.handled_by("features.locks.methods.renew", needs_keys=True),
    "lock.release": NODE_LOCAL.handled_by("features.locks.methods.release", needs_keys=True),
    "sync.status": QUERY.handled_by("admin.replication_status.status"),
    "sync.keys": QUERY.handled_by("admin.replication_status.keys", needs_keys=True),
    "sync.wait": NODE_QUERY.handled_by("admin.claims.methods.wait", needs_keys=True),
    "sync.skip": ADMIN.handled_by("admin.replication_status.skip"),
    "store.info": NODE_QUERY.handled_by("admin.status.store_info"),
    "store.check": NODE_QUERY.handled_by(
        "admin.store_check.check", on_replica="admin.store_check.check_replica"
    ),
    "store.copy": ADMIN.handled_by("admin.store_copy.copy", is_node_local=True, needs_keys=True),
    "store.seen": ADMIN.handled_by("admin.store_check.seen", is_node_local=True),
    "event.publish": ACTION.handled_by("features.events.methods.publish"),
    "event.subscribe": ACTION.handled_by(
        "features.events.methods.subscribe", http_alternative="use GET /v1/events"
    ),
    "event.request": ACTION.handled_by("admin.requests.request"),
    "event.permit": ACTION.handled_by("features.events.requests.permit", http_alternative=USE_SOCKET),
    "event.answer": ACTION.handled_by("features.events.requests.answer", http_alternative=USE_SOCKET),
    "event.reply": ACTION.handled_by("features.events.methods.reply", http_alternative=USE_SOCKET),
    "cache.put": NODE_LOCAL.handled_by("api.data.ttl_cache_methods.put"),
    "cache.get": NODE_LOCAL.handled_by("api.data.ttl_cache_methods.get"),
    "cache.delete": NODE_LOCAL.handled_by("api.data.ttl_cache_methods.delete"),
    "cache.invalidate": NODE_LOCAL.handled_by("api.data.ttl_cache_methods.invalidate"),
    "cache.clear": NODE_LOCAL.handled_by("api.data.ttl_cache_methods.clear"),
    "cache.stats": NODE_LOCAL.handled_by("api.data.ttl_cache_methods.stats"),
    "cache.subscribe": NODE_LOCAL.handled_by(
        "api.data.ttl_cache_methods.subscribe", http_alternative=USE_SOCKET
    ),
    "bridge.heartbeat": NODE_LOCAL.handled_by(
        "admin.bridge_heartbeat.heartbeat", http_alternative=USE_SOCKET
    ),
    "bridge.state": NODE_LOCAL.handled_by("admin.claims.bridges.state", http_alternative=USE_SOCKET),
    "bridge.lost": NODE_LOCAL.handled_by("admin.claims.bridges.lost", http_alternative=USE_SOCKET),
    "bridge.sent": NODE_LOCAL.handled_by(
        "features.leaves.sender_reports.note_sent", http_alternative=USE_SOCKET
    ),
    "bridge.senders": NODE_QUERY.handled_by("features.leaves.sender_reports.list_senders"),
    "bridge.dismiss": ADMIN.handled_by("admin.claims.bridges.dismiss", is_node_local=True),
    "ticket.create": ADMIN.handled_by("admin.ticket.create"),
    "ticket.list": ADMIN_QUERY.handled_by("admin.ticket.list_all"),
    "ticket.revoke": ADMIN.handled_by("admin.ticket.revoke"),
    "secret.retire": ADMIN.handled_by("admin.secret.retire"),
    "user.add": ADMIN.handled_by("features.access.user.add"),
    "user.remove": ADMIN.handled_by("features.access.user.remove"),
    "user.grant": ADMIN.handled_by("features.access.user.grant"),
    "user.ungrant": ADMIN.handled_by("features.access.user.ungrant"),
    "user.password": ADMIN.handled_by("features.access.user.password"),
    "user.revoke": ADMIN.handled_by("features.access.user.revoke"),
    "user.list": ADMIN_QUERY.handled_by("features.access.user.list_all"),
    "user.log": ADMIN_QUERY.handled_by("features.access.user.log"),
    "cluster.join": ADMIN.handled_by("admin.membership_changes.join"),
    "cluster.leave": ADMIN.handled_by("admin.membership_changes.leave"),
    "cluster.forget": ADMIN.handled_by("admin.membership_changes.forget"),
    "cluster.revoke": ADMIN.handled_by("admin.membership_changes.revoke"),
    "faults.reload": ADMIN.handled_by("admin.fault_injection.reload", is_test_only=True),
}
TEST_ONLY_METHODS = frozenset(name for name, spec in METHOD_TABLE.items() if spec.is_test_only)

UNKNOWN_REQUEST_ID = 0
"""The request id used in an error response when no request could be parsed."""
REPORT_TOPIC = "peernode-report"
"""The event topic on which the daemons reply with diagnostics: see admin/diagnostics/report_responder.py."""
