"""The methods that only the owner of a daemon may call."""

from __future__ import annotations

OWNER_ONLY_METHODS = {
    "cluster.forget",
    "cluster.join",
    "cluster.leave",
    "cluster.revoke",
    "keyspace.create",
    "keyspace.drop",
    "keyspace.keep",
    "keyspace.primary",
    "keyspace.rebalance",
    "keyspace.voters",
    "keyspace.vouch",
    "node.tags",
    "store.copy",
    "store.seen",
    "bridge.dismiss",
    "secret.retire",
    "sync.skip",
    "ticket.create",
    "ticket.list",
    "ticket.revoke",
    "user.add",
    "user.grant",
    "user.list",
    "user.log",
    "user.password",
    "user.remove",
    "user.revoke",
    "user.ungrant",
}
