"""Watches and client-side caching on sharded keyspaces, through members with and without a replica."""

import json

import pytest

from peernode.client import PeernodeError
from peernode.client.session_token import merge_tokens
from peernode.protocol.tokens.watch import RESYNC_TOKEN

from ...waiting import wait_until
from ..harness.daemons import daemons_in
from ..http.http_client import HttpClient
from .deadlines import PATIENT


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Two members, each of which holds half of the keyspace `big`. The first one serves HTTP."""
    with daemons_in(tmp_path_factory.mktemp("watch")) as daemons:
        web = HttpClient(daemons("a")).start(prefix=PATIENT)
        daemons("b").start("--seed", web.daemon.address, prefix=PATIENT)
        daemons.await_links()
        wait_until(lambda: web.daemon.state_of("b") == "alive", what="the second member")
        create(daemons, "big", shards=8, replicas=1)
        yield daemons, web


@pytest.fixture
def nodes(pair):
    a, b = pair[0].all
    with a.connect() as one, b.connect() as other:
        yield one, other


def create(daemons, name, **placement):
    with daemons.all[0].connect() as node:
        node.create_keyspace(name, **placement)
    for daemon in daemons.all:
        with daemon.connect() as node:
            await_placed(node, name)


def await_placed(node, name):
    wait_until(lambda: name in [it["name"] for it in node.keyspaces()])
    wait_until(lambda: node.call("keyspace.show", name=name)["placement"]["state"] == "ok")


def take(changes, count):
    taken = []

    def is_done():
        while len(taken) < count and (change := changes.hear(0.1)):
            taken.append(change)
        return len(taken) == count

    wait_until(is_done)
    return taken


def contents(changes):
    return sorted((it.key, it.value) for it in changes)


def items(prefix, count=24, value=b"v"):
    return sorted((b"%b%d" % (prefix, number), value) for number in range(count))


def test_a_watch_lists_follows_and_resumes_on_another_member(nodes):
    """Each key is listed once, its changes arrive in order, and a resumed watch gets only what it has missed."""
    a, b = nodes
    a.put_many([*items(b"w/", value=bytes(100_000))[:4], (b"unwatched", b"")], keyspace="big")
    with a.watch("w/", keyspace="big") as changes:
        assert contents(changes.initial()) == items(b"w/", value=bytes(100_000))[:4]
        for value in (b"1", bytes(10_000), b"3"):
            b.put_many(items(b"w/", value=value), keyspace="big")
        live = take(changes, 72)
    for key, _ in items(b"w/"):
        assert [len(it.value) for it in live if it.key == key] == [1, 10_000, 1]

    b.delete("w/1", keyspace="big")
    with b.watch("w/", keyspace="big", resume=live[-1].token) as changes:
        assert [(it.type, it.key) for it in take(changes, 1) + changes.initial()] == [("delete", b"w/1")]
        for key, value in items(b"w/", 8):
            a.put(key, value, keyspace="big", ttl=0.05)
        expired = set()
        while len(expired) < 8:
            expired |= {it.key for it in take(changes, 1) if it.type == "expire"}


def test_watch_tokens_work_in_sessions(nodes):
    """A token can be merged and passed as `after`, and a watch with `after` still returns a resume token."""
    a, b = nodes
    with a.watch("s/", keyspace="big", changes_only=True) as changes:
        a.put("s/k", "v", keyspace="big")
        (change,) = take(changes, 1)
    for after in (change.token, merge_tokens([change.token, RESYNC_TOKEN, a.token()])):
        assert b.call("kv.get", keyspace="big", key=b"s/k", after=after)["value"] == b"v"
    for keyspace in ("big", "default"):
        response = b.call(
            "kv.watch", keyspace=keyspace, prefix=b"none", changes_only=True, after=change.token
        )
        with a.watch("none", keyspace=keyspace, resume=response["resume"]) as changes:
            assert changes.initial() == []


def test_unusable_tokens_are_refused_or_cause_a_resync(nodes):
    """No token silently starts a watch at the wrong position."""
    a, _ = nodes
    a.put("r/k", "v", keyspace="big")
    with a.watch("r/", keyspace="big", resume=RESYNC_TOKEN) as changes:
        resync, put = take(changes, 2)
    assert (resync.type, put.key) == ("resync", b"r/k")
    for prefix, keyspace, token in (
        ("x", "big", put.token),
        ("r/", "default", put.token),
        ("r/", "big", put.token[:80]),
    ):
        with pytest.raises(PeernodeError, match="`from`"):
            a.watch(prefix, keyspace=keyspace, resume=token)


def test_http_and_the_command_line_share_tokens(pair, nodes):
    """An event stream lists all shards, and its last id resumes a stream or the command."""
    (daemons, web), (a, _) = pair, nodes
    a.put_many(items(b"h/"), keyspace="big")
    with web.stream("/v1/watch?keyspace=big&prefix=h/") as stream:
        assert len({stream.next()[1]["key"] for _ in range(24)}) == 24
    a.put("h/new", "v", keyspace="big")
    with web.stream("/v1/watch?keyspace=big&prefix=h/", last_event_id=stream.last_id) as resumed:
        assert resumed.next()[1]["key"] == "h/new"
    command = (
        "watch",
        "h/",
        "--keyspace",
        "big",
        "--node",
        "b",
        "--json",
        "--from",
        stream.last_id,
        "--timeout",
        "1s",
    )
    assert json.loads(wait_until(lambda: daemons.command(*command).stdout))["key"] == "h/new"


def test_sharded_keys_are_never_cached(nodes):
    """Neither a local nor a forwarded response is tracked, or repeated after a write through another member."""
    a, b = nodes
    for value in (b"1", b"2"):
        b.put_many(items(b"c/", 8, value), keyspace="big")
        for key, _ in items(b"c/", 8) * 2:
            assert a.get(key, keyspace="big").value == value
            assert "tracked" not in a.call("kv.get", keyspace="big", key=key, track=True)


def test_a_watch_survives_a_move_and_reports_an_outage(pair, nodes):
    """It misses no change and needs no resync. A new watch fails while a shard is unavailable."""
    (daemons, _), (a, b) = pair, nodes
    a.set_tags({"holds": "yes"})
    create(daemons, "moving", shards=2, replicas=1, on=["holds=yes"])
    with a.watch("", keyspace="moving") as changes:
        a.put_many(items(b"before"), keyspace="moving")
        assert contents(take(changes, 24)) == items(b"before")
        b.set_tags({"holds": "yes"})
        a.set_tags({"holds": "no"})
        wait_until(
            lambda: (
                [it["ready"] for it in a.call("keyspace.show", name="moving")["placement"]["map"]]
                == [["b"]] * 2
            )
        )
        b.put_many(items(b"moved"), keyspace="moving")
        assert contents(take(changes, 24)) == items(b"moved")

        daemons.all[1].kill()
        wait_until(lambda: changes.hear(0.1) is None and changes.unavailable_shards == [0, 1])
        assert not changes.is_complete
        with pytest.raises(PeernodeError) as refused:
            a.watch("", keyspace="moving")
        assert refused.value.code == "unavailable"

        daemons.all[1].start("--seed", daemons.all[0].address, prefix=PATIENT)
        with daemons.all[1].connect() as restarted:
            for node in (a, restarted):
                await_placed(node, "big")
                await_placed(node, "moving")
            restarted.put_many(items(b"back"), keyspace="moving")
        assert contents(take(changes, 24)) == items(b"back")
        wait_until(lambda: changes.hear(0.1) is None and changes.is_complete)
