"""Checks the response fields and access rules in docs/reference/rpc.md against a daemon."""

import re
from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import pytest

from peernode.client.blob_format import chunk_of, pack_chunk_list, reference_of

from ...reference_tables import SOCKET, names_under, rows_under
from ..deployment.owner_methods import OWNER_ONLY_METHODS
from ..harness.daemons import Daemons

pytestmark = pytest.mark.fast

METHODS = set(names_under(SOCKET, "## Methods"))

SKIPPED_METHODS = {
    "auth.login",
    "cluster.leave",
    "cluster.join",
    "cluster.forget",
    "cluster.revoke",
    "event.reply",
    "event.permit",
    "event.answer",
    "keyspace.vouch",
}
"""Methods that are not called, because they need another member, a request or a moved data directory."""


def test_every_response_field_is_documented(daemons: Daemons) -> None:
    """The method table documents every response field, under its method or another with the same prefix."""
    documented = {group: " ".join(row[2] for row in rows) for group, rows in by_group().items()}

    with daemons("a").start().connect() as node:
        answers = dict(sample_responses(node.call))

    assert answers.keys() == METHODS - SKIPPED_METHODS
    undocumented = [
        f"{method}: {field}"
        for method, answer in answers.items()
        for field in fields_of(answer)
        if not re.search(rf"\b{field}\b", documented[method.partition(".")[0]])
    ]
    assert not undocumented


def test_group_accessible_methods_are_documented() -> None:
    """The RPC reference lists, by name or prefix, exactly the methods that `--socket-group` users may call."""
    section = SOCKET.partition("\n## Access control\n")[2].partition("\n## ")[0]
    listed = " ".join(section.split()).partition("only these methods:")[2]
    documented, _, excepted = listed.partition(", except ")
    theirs = tuple(re.findall(r"`([a-z]+\.[a-z_]*)`", documented))

    others = {method for method in METHODS if not method.startswith(theirs) or f"`{method}`" in excepted}
    assert others == OWNER_ONLY_METHODS


def by_group() -> dict[str, list[list[str]]]:
    groups: dict[str, list[list[str]]] = {}
    for row in rows_under(SOCKET, "## Methods"):
        groups.setdefault(row[0].strip("`").partition(".")[0], []).append(row)
    return groups


def sample_responses(call: Any) -> Iterator[tuple[str, object]]:
    """Call each RPC method, and yield its name and response."""
    keyspace = call("keyspace.create", name="bank", policy="coordinated")
    bank = {"name": "bank", "id": keyspace["id"]}
    call("keyspace.create", name="stock", policy="primary")
    call("keyspace.create", name="big", shards=2, replicas=1)
    committed = call("txn.commit", writes=[{"keyspace": "bank", "key": "k", "value": "v"}])
    ticket = call("ticket.create")
    call("keyspace.create", name="notes", policy="manual")
    undecided = {"key": "k", "keyspace": "notes", "value": "v"}
    before = call("kv.put", **undecided)["version"]
    for _ in range(2):
        call("kv.put", **undecided, context=before)
    yield from {"keyspace.create": keyspace, "txn.commit": committed, "ticket.create": ticket}.items()
    upload, chunk = call("blob.begin", size=1), chunk_of(b"x")
    listed, blob = {**upload, "chunks": pack_chunk_list([chunk])}, {"ref": reference_of([chunk]).packed}
    requests: dict[str, dict[str, object]] = {
        "blob.begin": {"size": 1},
        "blob.offer": listed,
        "blob.put": {**upload, "data": b"x"},
        "blob.seal": listed,
        "blob.replicate": upload,
        "blob.state": {**blob},
        "blob.list": {**blob},
        "blob.get": {**blob, **chunk._asdict()},
        "blob.close": upload,
        "kv.put": {"key": "k", "value": "v", "if_absent": True},
        "kv.get": {"key": "k"},
        "kv.mput": {"items": [{"key": "k", "value": "v", "ttl_ms": 60_000}]},
        "kv.mget": {"keys": ["k"]},
        "kv.scan": {"skip_damaged": True},
        "kv.touch": {"key": "k", "ttl_ms": 60_000},
        "kv.delete": {"key": "k", "history": True},
        "kv.history": {},
        "kv.recover": {"key": "k"},
        "kv.erase": {"key": "k"},
        "kv.retain": {"prefix": "k", "keep_ms": 1},
        "kv.delete_prefix": {"prefix": "k"},
        "kv.incr": {"key": "counted"},
        "kv.put_members": {"key": "h", "type": "hash", "members": [{"name": "n", "expires_ms": 1 << 50}]},
        "kv.members": {"key": "h"},
        "kv.conflicts": {},
        "kv.keepalive": {"within_ms": 600_000},
        "kv.resolve": undecided,
        "keyspace.show": {"name": "bank"},
        "keyspace.voters": {"name": "bank"},
        "keyspace.primary": {"name": "stock"},
        "keyspace.locate": {"name": "big", "key": "k"},
        "keyspace.rebalance": {"name": "big"},
        "keyspace.keep": bank,
        "txn.status": {"txid": committed["txid"]},
        "lock.acquire": {"name": "l"},
        "lock.renew": {"name": "l"},
        "lock.release": {"name": "l"},
        "event.publish": {"topic": "t", "data": "d"},
        "event.subscribe": {"pattern": "t"},
        "event.request": {"topic": "t", "timeout_ms": 1},
        "cache.put": {"key": "k", "value": "v"},
        "cache.get": {"key": "k"},
        "cache.delete": {"key": "k"},
        "cache.invalidate": {"key": "k"},
        "bridge.heartbeat": {"name": "files /etc", "pid": 1},
        "bridge.state": {"bridge": {"kind": "files", "place": "/etc", "keyspace": "k", "role": "receives"}},
        "bridge.lost": {
            "bridge": {"kind": "keep", "place": "/a", "keyspace": "k", "role": "failover"},
            "path": "/b",
        },
        "bridge.sent": {"keyspace": "k", "version": [1, 2, 3]},
        "bridge.dismiss": {"place": "/etc"},
        "ticket.revoke": {"id": ticket["id"]},
        "user.add": {"name": "u"},
        "user.grant": {"name": "u", "level": "read", "scope": "status"},
        "user.password": {"name": "u", "password": "p" * 32},
        "user.list": {},
        "user.ungrant": {"name": "u", "level": "read", "scope": "status"},
        "user.revoke": {"name": "u", "id": sha256(b"p" * 32).hexdigest()[:16]},
        "user.remove": {"name": "u"},
        "secret.retire": {"id": "a" * 52},
    }
    yield from ((method, call(method, **params)) for method, params in requests.items())
    alone = METHODS - requests.keys() - SKIPPED_METHODS - {"keyspace.create", "txn.commit", "ticket.create"}
    yield from ((method, call(method)) for method in sorted(alone - {"keyspace.drop"}))
    yield "keyspace.drop", call("keyspace.drop", **bank)


def fields_of(answer: object) -> set[str]:
    """Return all field names in a response, recursively, except in maps whose keys are data."""
    if isinstance(answer, list):
        return set().union(*map(fields_of, answer))
    if not isinstance(answer, dict):
        return set()
    return set(answer).union(
        *(fields_of(answer[name]) for name in answer.keys() - {"members", "tags", "offsets_ms", "fields"})
    )
