"""The result of `token()` fits in a cookie, and gives read-your-writes on sharded keyspaces."""

import anyio
import pytest

import peernode
from peernode.client import TimedOut
from peernode.protocol.versions import TOKEN_SUMMARIES_SINCE

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import cut
from ..harness.ordering import paused
from ..harness.patched_daemon import patched

COOKIE_BYTES_MAX = 2048
KEYS = [b"%d" % number for number in range(200)]


def has_reached(node, token):
    return isinstance(node.call_many([("kv.token", {"after": token})])[0], dict)


def write_everywhere(zoned, keyspaces):
    for node in zoned.clients:
        for keyspace in keyspaces:
            node.put_many(dict.fromkeys(KEYS, b"old"), keyspace=keyspace)


def check_read_your_writes(zoned, keyspace):
    """Write on one side of a cut link, and return a token. The other side must refuse it until the link returns."""
    a, b = zoned.members["a"], zoned.members["b"]
    zoned.a.put("cart", "old", keyspace=keyspace)
    wait_until(lambda: has_reached(zoned.b, zoned.a.token()))
    cut(a, b)
    cut(b, a)
    zoned.a.put("cart", "new", keyspace=keyspace)
    cookie = zoned.a.token()
    with pytest.raises(TimedOut):
        zoned.b.token(after=cookie, wait=0.25)
    cut(a)
    cut(b)
    wait_until(lambda: has_reached(zoned.b, cookie))
    assert zoned.b.get("cart", keyspace=keyspace).value == b"new"
    return cookie


def test_token_waits_for_shards(zoned):
    """`token(after=...)` waits for a write to a shard, if the token lists the shards, as those of 1.0 do."""
    cookie = check_read_your_writes(zoned, zoned.create(shards=2, replicas=2))
    assert "summary" not in zoned.b.call("kv.token", after=cookie)


def test_token_does_not_wait_for_a_paused_member_whose_writes_have_copies(zoned):
    """Other replicas confirm what a paused member has served, so new tokens work without it."""
    write_everywhere(zoned, [keyspace := zoned.create(shards=32, replicas=2)])
    assert "summary" in zoned.a.call("kv.token")
    zoned.a.put_many(dict.fromkeys(KEYS, b"copied"), keyspace=keyspace, acks=1)
    with paused(zoned.members["c"].pid):
        wait_until(lambda: zoned.members["a"].state_of("c") != "alive")
        wait_until(lambda: has_reached(zoned.b, zoned.a.token()))


def test_token_of_many_shards_is_short(zoned):
    """With several keyspaces in use, a token fits in a cookie, and covers the writes through any member."""
    keyspaces = [zoned.create(shards=16, replicas=replicas) for replicas in (1, 2, 2)]
    write_everywhere(zoned, keyspaces)
    assert all(len(node.token(after=zoned.c.token())) <= COOKIE_BYTES_MAX for node in zoned.clients)
    assert len(check_read_your_writes(zoned, keyspaces[1])) <= COOKIE_BYTES_MAX

    zoned.c.put("forwarded", "new", keyspace=keyspaces[1])
    cookie = zoned.c.token()
    for node in zoned.clients:
        assert node.get("forwarded", keyspace=keyspaces[1], after=cookie).value == b"new"
        assert [it.key for it in node.scan("forwarded", keyspace=keyspaces[1], after=cookie)] == [
            b"forwarded"
        ]

    async def as_task(cluster):
        async with cluster as node:
            return await node.token(after=cookie)

    cluster = peernode.Cluster([str(zoned.b.path)], timeout_s=DEADLINE_S)
    assert len(cluster.token(after=cookie)) <= COOKIE_BYTES_MAX < len(cluster.route.session.token)
    assert len(anyio.run(as_task, cluster)) <= COOKIE_BYTES_MAX


def test_short_token_is_not_trusted_without_its_members(zoned):
    """A read of a shard is refused while the token's member is away. Other reads and later tokens are not."""
    a, b, keyspace = zoned.members["a"], zoned.members["b"], zoned.create(shards=32, replicas=2)
    write_everywhere(zoned, [keyspace])
    zoned.b.token(after=zoned.a.token())
    cut(a, b)
    cut(b, a)
    zoned.a.put("cart", "new", keyspace=keyspace)
    cookie = zoned.b.call("kv.put", key="plain", value="", after=zoned.a.token())["token"]
    a.kill()
    cut(b)
    with pytest.raises(TimedOut, match="has not caught up"):
        zoned.b.get("cart", keyspace=keyspace, after=cookie)
    assert zoned.b.get("plain", after=cookie)
    with peernode.Cluster([str(zoned.b.path)], timeout_s=DEADLINE_S) as cluster:
        with pytest.raises(TimedOut):
            cluster.token(after=cookie)
        cluster.put("cart", "newest", keyspace=keyspace)
    wait_until(lambda: any(member["state"] == "dead" for member in zoned.c.members()))
    assert zoned.b.token(after=zoned.c.token())


def test_no_summary_while_a_member_would_ignore_it(daemons):
    """During a rolling upgrade, a token lists the shards, however long that makes it."""
    older = patched(
        f"from peernode.protocol import versions\nversions.PROTOCOL_MAX = {TOKEN_SUMMARIES_SINCE - 1}"
    )
    a = daemons("a").start()
    with a.connect() as node:
        node.create_keyspace("big", shards=32, replicas=1)
        node.put_many(dict.fromkeys(KEYS, b""), keyspace="big")
        assert len(node.token()) <= COOKIE_BYTES_MAX
        daemons("old").start("--seed", a.address, "--tag", "weight=0", prefix=older)
        wait_until(lambda: len(node.token()) > COOKIE_BYTES_MAX)
