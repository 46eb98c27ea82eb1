"""A node whose turn or message takes seconds is not reported as stalled, as long as it makes progress."""

import os
import socket
from contextlib import ExitStack

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.journal import await_applied
from ..harness.network_namespaces import hosts
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from ..redis.resp import RespClient
from ..redis.servers import free_port

SLOW = """
import socket, time
from peernode.api.data import watch
from peernode.protocol import gossip
from peernode.protocol.collections import packed_view
from peernode.protocol.collections import writer
from peernode.protocol.replica import digests
from peernode.store.journal import indexes, overlay
from peernode.store.reads import table_reader

def slowed(function, delay_s):
    return lambda *arguments: time.sleep(delay_s) or function(*arguments)

is_present = indexes.PRESENT.includes
table_reader.PRESENT = indexes.PRESENT._replace(includes=lambda entry: is_present(entry))
"""
"""Each test makes one step so slow that its request takes more than two seconds."""
MEMBERS = range(10_000)
REPLICATED_WRITE = ("SADD", "other", 1), ("WAIT", 1, 0)


def read_values(node, redis):
    keys = [b"%d" % number for number in range(50)]
    redis.ask(*(("SADD", key, "member") for key in keys))
    with node.connect() as client:
        assert len(client.call("kv.mget", keys=keys)["items"]) == len(keys)


def roll_back(node, redis):
    redis("SET", "large", "x" * 250_000)
    reply = redis.ask(("MULTI",), ("SADD", "set", *MEMBERS), *[("GET", "large")] * 140, ("EXEC",))[-1]
    assert reply.startswith(b"-EXECABORT")


def write_many_batches(node, redis):
    reply = redis.ask(("MULTI",), *(("SET", number, "x" * 250_000) for number in range(32)), ("EXEC",))[-1]
    assert reply.startswith(b"*32")


def write_members_at_once(node, redis):
    """The write queue is almost full, so the command is not written in parts."""
    filling = [("SET", "large", "x" * 250_000)] * 132
    assert redis.ask(("MULTI",), *filling, ("SADD", "set", *MEMBERS), ("EXEC",))[-1].endswith(b":10000\r\n")


def write_few_large_members(node, redis):
    """The delay stands for the time that it takes to hash a member of 250 KB on a slow machine."""
    assert redis("SADD", "set", *range(120)) == b":120\r\n"


def change_watched_collections(node, redis):
    with node.connect() as client:
        client.call("kv.watch", changes_only=True)
        redis.ask(("MULTI",), *(("SADD", number, "member") for number in range(50)), ("EXEC",))


def notify_many_watchers(node, redis):
    with node.connect() as client:
        for _ in range(50):
            client.call("kv.watch", changes_only=True)
        redis("SET", "key", "value")


def skip_journaled_deletes(node, redis):
    """`EXPIRE` looks for the newest member, and the database still has the newer ones that were just removed."""
    redis("SADD", "set", *range(2000))
    await_applied(node)
    assert redis("SREM", "set", *range(1, 2000)) == b":1999\r\n"
    assert redis("EXPIRE", "set", 1000) == b":1\r\n"


def index_journaled_rows(node, redis):
    redis("MSET", *range(20_000))
    assert redis("KEYS", "other").startswith(b"*1")


def receive_from_lua(node, redis):
    assert redis("EVAL", "return string.rep('x', 4e6)", 0).startswith(b"$4000000")


@pytest.mark.long
@pytest.mark.parametrize(
    ("ask", "step", "delay_s"),
    [
        (read_values, "packed_view.pack", 0.05),
        (roll_back, "digests.hashes_of", 0.0001),
        (write_many_batches, "gossip.Gossip.retain", 0.15),
        (write_members_at_once, "writer.encode_member", 0.00015),
        (write_few_large_members, "writer.member_key", 0.02),
        (write_few_large_members, "writer.encode_member", 0.02),
        (change_watched_collections, "packed_view.pack", 0.05),
        (notify_many_watchers, "watch.WatchSubscription._build_notification", 0.05),
        (skip_journaled_deletes, "overlay.Overlay.record_skip", 0.001),
        (index_journaled_rows, "is_present", 0.0002),
        (receive_from_lua, "socket.socket.recv", 0.04),
    ],
)
def test_a_long_turn_sends_keepalives(daemons, ask, step, delay_s):
    """A node sends keepalives during a slow request, so its peer does not report it as stalled.

    The link also stays up, which shows that no keepalive has overtaken another message.
    """
    port, code = free_port(), patched(f"{SLOW}\n{step} = slowed({step}, {delay_s})")
    node = daemons("a").start("--redis", str(port), "--redis-db", "0=default", prefix=code)
    peer = daemons("b").start("--seed", node.address)
    daemons.await_links()
    with RespClient(port) as redis:
        assert redis.ask(*REPLICATED_WRITE)[-1] == b":1\r\n"
        ask(node, redis)
        assert redis.ask(*REPLICATED_WRITE)[-1] == b":1\r\n"
    assert [it for it in ("member.stalled", "link.cut", "link.down") if it in peer.log.read_text()] == []


@pytest.mark.long
def test_many_http_watches_that_start_together_do_not_silence_the_node(daemons):
    """Each stream has its own task, and all tasks that are ready run before the next heartbeat can."""
    step = "watch.WatchSubscription._build_notification"
    web = HttpClient(daemons("a")).start(prefix=patched(f"{SLOW}\n{step} = slowed({step}, 0.05)"))
    peer = daemons("b").start("--seed", web.daemon.address)
    daemons.await_links()
    with ExitStack() as stack, web.daemon.connect() as client:
        client.put("listed", "value", acks=1)
        streams = [
            stack.enter_context(socket.create_connection(("127.0.0.1", web.port), DEADLINE_S))
            for _ in range(50)
        ]
        web.get("/v1/kv/listed")  # all earlier connections have been accepted by now
        for part in b"GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n", b"\r\n":
            for stream in streams:
                stream.sendall(part)
        for stream in streams:
            assert any(b"listed" in line for line in stack.enter_context(stream.makefile("rb")))
        client.put("last", "value", acks=1)
    assert "member.stalled" not in peer.log.read_text()


def test_a_partly_received_message_is_a_sign_of_life(daemons):
    """No heartbeat can overtake a large message, which takes seconds on a slow network or to a busy node."""
    with hosts(2) as (first, second):
        a = daemons("a").start(listen=f"{first.address}:7755", prefix=first.prefix)
        b = daemons("b").start("--seed", a.address, listen=f"{second.address}:7755", prefix=second.prefix)
        daemons.await_links()
        second.run("tc qdisc add dev eth0 root tbf rate 800kbit burst 1600 latency 10s")
        with b.connect() as client:
            client.put("large", os.urandom(250_000))
        with a.connect() as client:
            wait_until(lambda: client.get("large"))
        assert [it for it in ("member.stalled", "member.suspect") if it in a.log.read_text()] == []
