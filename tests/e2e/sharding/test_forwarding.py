"""Every member serves every key of a sharded keyspace, whether or not it holds a replica."""

import json
import os
from base64 import urlsafe_b64decode
from functools import partial

import msgpack
import pytest

import peernode
from peernode.client import PeernodeError
from peernode.client.session_token import merge_tokens

from ..harness.daemons import daemons_in
from ..harness.ordering import paused
from .deadlines import PATIENT


@pytest.fixture(scope="module")
def big(zoned):
    """Return a keyspace whose shards are half on `a` and half on `b`."""
    return zoned.create()


def error_of(call, *arguments, **params):
    with pytest.raises(PeernodeError) as raised:
        call(*arguments, **params)
    return raised.value


def shards_in(token):
    return {writer[:10] for writer, _, _ in msgpack.unpackb(urlsafe_b64decode(token)) if len(writer) != 32}


@pytest.mark.parametrize("member", "abc")
def test_single_key_methods(zoned, big, member):
    """Conditions, TTLs, counters, collections and request ids work at a replica and through other members."""
    call = partial(getattr(zoned, member).call, keyspace=big, key=f"{{one}}{member}".encode())
    put = partial(call, "kv.put", value=b"1", if_absent=True)
    version = put(request_id=member.encode() * 16)["version"]
    assert put(request_id=member.encode() * 16)["version"] == version
    assert error_of(put).code == "exists"
    call("kv.put", value=b"2", if_version=version, durability="memory")
    call("kv.touch", ttl_ms=3_600_000)
    assert call("kv.get")["expires_in_ms"] and call("kv.get")["value"] == b"2"
    assert error_of(call, "kv.delete", if_version=version).code == "conflict"
    assert call("kv.delete")["deleted"]
    assert error_of(call, "kv.get").code == "not_found"
    assert [call("kv.incr", by=2)["value"] for _ in range(2)] == [2, 4]
    call("kv.put_members", type="set", members=[{"name": b"m"}], replace=True)
    assert [it["name"] for it in call("kv.members")["members"]] == [b"m"]


def test_batches_and_scans(zoned, big):
    """Batches keep their order, and a scan lists each key once and in order, whatever the page size."""
    keys = [b"batch/%03d" % number for number in range(200)] + [
        b"batch/{hot}%03d" % number for number in range(100)
    ]
    versions = zoned.c.call("kv.mput", keyspace=big, items=[{"key": key, "value": key} for key in keys])[
        "versions"
    ]
    for node, limit in zip(zoned.clients, (7, 1000, 60), strict=True):
        items = node.call("kv.mget", keyspace=big, keys=[*keys, b"absent"])["items"]
        assert [it.get("version") for it in items] == [*versions, None]
        scan = partial(node.call, "kv.scan", keyspace=big, prefix=b"batch/", limit=limit)
        pages = [scan()]
        while pages[-1]["next"] is not None:
            pages.append(scan(after=pages[-1]["next"]))
        assert [it["key"] for page in pages for it in page["items"]] == keys


def test_bulk_transfer(zoned, big):
    """More data than a link's queue holds is written and read through a member that only forwards."""
    pairs = {b"bulk/%03d" % number: os.urandom(20_000) for number in range(400)}
    zoned.c.put_many(pairs, keyspace=big)
    assert {it.key: it.value for it in zoned.c.scan("bulk/", keyspace=big)} == pairs
    reads = zoned.c.call_many([("kv.get", {"keyspace": big, "key": key}) for key in pairs])
    assert [it["value"] for it in reads] == list(pairs.values())
    page = zoned.c.call("kv.mget", keyspace=big, keys=list(pairs))
    assert page["next"] == len(page["items"]) < len(pairs)
    zoned.c.call_many([("kv.delete", {"keyspace": big, "key": key}) for key in pairs])


def test_pipeline_order(zoned, big):
    """Pipelined writes to one key are applied in the order in which they were sent."""
    results = zoned.c.call_many([("kv.incr", {"keyspace": big, "key": b"pipeline"})] * 500)
    assert [it["value"] for it in results] == list(range(1, 501))


def test_tokens_keep_all_shards(zoned, big):
    """A token keeps the shards of earlier requests, also through errors, other keyspaces and a client's join."""
    first, second = (
        zoned.c.call("kv.put", keyspace=big, key=key, value=b"")["token"] for key in (b"a", b"b")
    )
    joined = merge_tokens([first, second])
    token = zoned.a.call("kv.get", keyspace=big, key=b"a", after=joined)["token"]
    token = zoned.b.call("kv.put", key=b"unsharded", value=b"", after=token)["token"]
    token = error_of(zoned.c.call, "kv.get", keyspace=big, key=b"{b}absent", after=token).details["token"]
    assert len(shards_in(token)) == 2 and shards_in(token) == shards_in(joined) <= shards_in(zoned.c.token())


def test_refusals(zoned, big):
    """Unsupported requests say that sharding is the reason, and write nothing."""
    call, items = partial(zoned.c.call, keyspace=big), [{"key": f"no/{n}", "value": ""} for n in range(20)]
    errors = [
        error_of(call, "kv.put", **items[0], **{"while": "node"}),
        error_of(call, "kv.get", key="k", level="quorum"),
        error_of(call, "kv.mput", items=items, if_absent=True),
        error_of(call, "sync.keys"),
        error_of(zoned.c.call, "txn.commit", writes=[{"keyspace": big, **items[0]}]),
    ]
    assert [it.message for it in errors if it.code != "invalid" or "shard" not in it.message] == []
    assert error_of(call, "kv.mput", items=[*items, {"key": "", "value": ""}]).code == "invalid"
    assert call("kv.scan", prefix="no/")["items"] == []
    assert "is sharded" in zoned.daemons.command("--node", "c", "trace", "k", "--keyspace", big).stderr


def test_http(zoned, big):
    """HTTP requests are forwarded, including conditional writes."""
    ask, path = zoned.http["c"].ask, f"/v1/kv/page?keyspace={big}"
    assert [ask("PUT", path, b"text", if_none_match="*").status for _ in range(2)] == [200, 412]
    assert ask("GET", path).body == b"text"
    assert [ask(method, path).status for method in ("DELETE", "GET")] == [200, 404]


def test_remote_client(zoned, big, tmp_path, monkeypatch):
    """A client that connects with a ticket reads and writes all shards."""
    ticket = zoned.daemons.command("invite", "--client", "--node", "c").stdout.split()[-1]
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    pairs = {b"remote/%d" % number: b"v" for number in range(10)}
    with peernode.connect_sync(ticket=ticket) as node:
        node.put_many(pairs, keyspace=big)
        assert {it.key: it.value for it in node.scan("remote/", keyspace=big)} == pairs


def test_forwarder_keeps_nothing(zoned, big):
    """A member that only forwards has neither key nor value in its files, and does not cache the response."""
    zoned.c.put("confidential-key", "confidential-1", keyspace=big)
    assert "tracked" not in zoned.c.call("kv.get", keyspace=big, key=b"confidential-key", track=True)
    assert zoned.c.get("confidential-key", keyspace=big).value == b"confidential-1"
    zoned.a.put("confidential-key", "confidential-2", keyspace=big)
    assert zoned.c.get("confidential-key", keyspace=big).value == b"confidential-2"

    def has_secret(member):
        with paused(member.pid):  # each commit renames a file
            files = [member.log, *(it for it in member.directory.rglob("*") if it.is_file())]
            return any(b"confidential" in file.read_bytes() for file in files)

    holders = [name for name, member in zoned.members.items() if has_secret(member)]
    assert holders == zoned.c.locate(big, "confidential-key")["ready"]


def test_backup_and_restore(zoned, big, tmp_path):
    """A backup through a member without replicas restores the keys and the placement, and export and import work."""
    pairs = {b"saved/%03d" % number: b"%d" % number for number in range(300)}
    zoned.c.put_many(pairs, keyspace=big)
    backup, export = tmp_path / "backup.jsonl", tmp_path / "export.jsonl"

    def run(daemons, *arguments):
        result = daemons.command(*map(str, arguments))
        assert result.returncode == 0, result.stderr

    run(zoned.daemons, "--node", "c", "backup", backup)
    definition = {"keyspace": big, "policy": "sharded", "shards": 8, "replicas": 1, "on": ["zone=eu"]}
    assert definition in map(json.loads, backup.read_text().splitlines())
    with (
        daemons_in(tmp_path) as others,
        others("z").start("--tag", "zone=eu", prefix=PATIENT).connect() as node,
    ):
        run(others, "restore", backup)
        assert node.keyspace(big)["placement"]["on"] == ["zone=eu"]
        run(others, "kv", "export", export, "--keyspace", big, "--prefix", "saved/")
    run(zoned.daemons, "--node", "c", "kv", "import", export, "--keyspace", big, "--prefix", "copy/")
    assert {it.key.removeprefix(b"copy/"): it.value for it in zoned.a.scan("copy/", keyspace=big)} == pairs
