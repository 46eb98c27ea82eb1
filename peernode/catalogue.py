"""What is known of each method of the local socket, but for how it works. Faces and clients take it from here."""

from __future__ import annotations

from typing import NamedTuple


class Kind(NamedTuple):
    """What a caller has to know of a method before it calls it.

    reads: it changes nothing, so another node may be asked instead.
    after: the parameter that takes a token, if it has one: see `peernode/api/session.py`.
    of_node: it speaks of what one node has by itself.
    is_shared: other users may call it, whom `run --socket-group` lets in. That is all that uses the cluster, and
        nothing that changes who belongs to it, how it decides, or whether this node runs.
    """

    reads: bool = False
    after: str | None = None
    of_node: bool = False
    is_shared: bool = False


ASK = Kind(reads=True, is_shared=True)
USE = Kind(is_shared=True)
READ, WRITE = ASK._replace(after="after"), USE._replace(after="after")
PAGE = ASK._replace(after="after_token")
"""Here `after` is a key."""
OWN = USE._replace(of_node=True)
OPERATE = Kind()

CATALOGUE = {
    "api.info": ASK,
    "node.status": ASK,
    "node.health": ASK,
    "node.tags": Kind(of_node=True),
    "members.list": ASK,
    "members.subscribe": ASK,
    "kv.put": WRITE,
    "kv.get": READ,
    "kv.delete": WRITE,
    "kv.incr": WRITE,
    "kv.touch": WRITE,
    "kv.mput": WRITE,
    "kv.mget": READ,
    "kv.scan": PAGE,
    "kv.conflicts": PAGE,
    "kv.resolve": WRITE,
    "kv.token": READ,
    "kv.watch": READ,
    "keyspace.create": Kind(after="after"),
    "keyspace.list": READ,
    "keyspace.show": READ,
    "keyspace.voters": OPERATE,
    "keyspace.primary": OPERATE,
    "keyspace.keep": OPERATE,
    "keyspace.drop": OPERATE,
    "keyspace.vouch": OPERATE,
    "txn.commit": WRITE,
    "txn.status": ASK,
    "txn.list": ASK,
    "lock.acquire": OWN,
    "lock.renew": OWN,
    "lock.release": OWN,
    "sync.status": ASK,
    "sync.keys": ASK,
    "sync.skip": OPERATE,
    "store.check": ASK._replace(of_node=True),
    "store.seen": Kind(of_node=True),
    "event.publish": USE,
    "event.subscribe": USE,
    "event.request": USE,
    "event.reply": USE,
    "cache.put": OWN,
    "cache.get": OWN,
    "cache.delete": OWN,
    "cache.invalidate": OWN,
    "cache.clear": OWN,
    "cache.stats": OWN,
    "cache.subscribe": OWN,
    "ticket.create": OPERATE,
    "ticket.list": OPERATE,
    "ticket.revoke": OPERATE,
    "cluster.join": OPERATE,
    "cluster.leave": OPERATE,
    "cluster.forget": OPERATE,
    "cluster.revoke": OPERATE,
    "faults.reload": OPERATE,
}
