"""Clients on different connected members race, and exactly one wins."""

import http.client
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from threading import Barrier, Event
from typing import NamedTuple

import pytest

from peernode import Conflict
from peernode.client.blobs import Blobs
from peernode.frontends.redis.commands.table import COMMANDS
from peernode.frontends.redis.conditional import CONDITIONS

ROUNDS = 20
LIMITER = (
    "local n = tonumber(redis.call('GET', KEYS[1]) or 0) "
    "if n < 1 then redis.call('SET', KEYS[1], n + 1) return 1 end return 0"
)
APPENDER = "redis.call('APPEND',ARGV[1],0)"
DELETE_MATCHING = "for i, name in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', name); end"
"""The script of a cache library, which a node runs in slices and without a decision."""


def on_each(nodes, work):
    """Call `work(name, redis, barrier)` for all members at once, and return the results."""
    barrier = Barrier(len(nodes.names))
    with ThreadPoolExecutor(len(nodes.names)) as pool, ExitStack() as stack:
        clients = [stack.enter_context(nodes.redis(name)) for name in nodes.names]
        return list(pool.map(work, nodes.names, clients, [barrier] * len(clients)))


def winners(nodes, attempt):
    """Return for each round how many members' `attempt(name, redis, number)` has won."""

    def work(name, redis, barrier):
        return [(barrier.wait(30), attempt(name, redis, number))[1] for number in range(ROUNDS)]

    return [sum(results) for results in zip(*on_each(nodes, work), strict=True)]


RACES = {
    "set-nx": (None, ("SET", "KEY", "x", "NX", "PX", 60_000), b"+OK\r\n"),
    "getdel": (("SETNX", "KEY", "x"), ("GETDEL", "KEY"), b"$1\r\nx\r\n"),
    "limiter": (None, ("EVAL", LIMITER, 1, "KEY"), b":1\r\n"),
    "hsetnx": (None, ("HSETNX", "KEY", "field", "x"), b":1\r\n"),
    "spop": (("EVAL", "redis.call('SADD', KEYS[1], 'x')", 1, "KEY"), ("SPOP", "KEY"), b"$1\r\nx\r\n"),
    "zadd-nx": (None, ("ZADD", "KEY", "CH", "NX", 1, "x"), b":1\r\n"),
    "expire-nx": (("SETNX", "KEY", "x"), ("EXPIRE", "KEY", 600, "NX"), b":1\r\n"),
}


@pytest.mark.parametrize("race", RACES)
def test_redis_race_has_one_winner(shared, race):
    """In each round, one of three members gets the winning reply."""
    setup, request, won = RACES[race]

    def for_round(words, number):
        return [f"{race}/{number}" if word == "KEY" else word for word in words]

    with shared.redis("n1") as redis:
        redis.ask(*(for_round(setup, number) for number in range(ROUNDS) if setup))
    assert winners(shared, lambda _, redis, number: redis(*for_round(request, number)) == won) == [1] * ROUNDS


@pytest.mark.parametrize("policy", ["lww", "fww", "manual", "sharded"])
def test_if_absent_has_one_winner(shared, policy):
    """The socket's conditions are decided once in every kind of keyspace without voters."""
    options = {"shards": 4} if policy == "sharded" else {"policy": policy}
    token = shared.client().call("keyspace.create", name=policy, **options)["token"]

    def attempt(name, _, number):
        try:
            return bool(
                shared.client(name).put(f"k{number}", name, keyspace=policy, if_absent=True, after=token)
            )
        except Conflict:
            return False

    assert winners(shared, attempt) == [1] * ROUNDS


def test_http_precondition_has_one_winner(shared):
    """Of three requests with `If-None-Match: *`, two get 412."""

    def attempt(name, _, number):
        with closing(http.client.HTTPConnection(shared.address(name, "http"))) as connection:
            connection.request("PUT", f"/v1/kv/web{number}", name, {"If-None-Match": "*"})
            return {200: True, 412: False}[connection.getresponse().status]

    assert winners(shared, attempt) == [1] * ROUNDS


def test_no_number_repeats_and_no_addition_is_lost(shared):
    """INCR, a decided `kv.incr`, HINCRBY and a WATCH loop each count to the number of requests."""

    def work(name, redis, _):
        numbers = []
        for _ in range(ROUNDS):
            numbers += [
                int(redis("INCR", "orders")[1:]),
                -shared.client(name).incr("orders", decide="cluster"),
            ]
            redis("HINCRBY", "totals", "sum", 1)
            while True:
                assert redis("WATCH", "watched") == b"+OK\r\n"
                value = int(redis("GET", "watched").split()[-1].replace(b"$-1", b"0"))
                if redis.ask(["MULTI"], ["SET", "watched", value + 1], ["EXEC"])[-1] != b"*-1\r\n":
                    break
        return numbers

    total = 3 * ROUNDS
    assert sorted(sum(on_each(shared, work), [0])) == list(range(-total, total + 1))
    with shared.redis("n2") as redis:
        assert (
            redis.ask(["HINCRBY", "totals", "sum", 0], ["INCRBY", "watched", 0]) == [b":%d\r\n" % total] * 2
        )


def test_pipeline_keeps_its_order_on_every_member(shared):
    """Plain and decided commands see each other, and WAIT covers the decided ones."""
    for name in shared.names:
        with shared.redis(name) as redis:
            key = f"pipeline/{name}"
            replies = redis.ask(
                *(["SET", key, 5], ["INCR", key], ["GET", key], ["SET", key, 10], ["INCR", key], ["PING"]),
                *(
                    ["GET", key],
                    ["DEL", key],
                    ["SETNX", key, "x"],
                    ["EVALSHA", "0" * 40, 0],
                    ["WAIT", 2, 20_000],
                ),
                *(["MULTI"], ["SELECT", 1], ["INCR", key], ["EXEC"], ["GET", key]),
            )
        assert [reply.split()[-1] for reply in replies] == (
            b"+OK :6 6 +OK :11 +PONG 11 :1 :1 EVAL. :2 +OK +QUEUED +QUEUED :1 1".split()
        )


def test_conditional_put_of_a_blob_works_on_every_member(shared):
    """The decider does not hold the blob when it decides, and can read it afterwards."""
    for name in shared.names:
        node, content = shared.client(name), name.encode() * 1000
        with Blobs(node).upload(len(content)) as upload:
            upload.add(content)
            ref = upload.finish()
            node.put(f"blob/{name}", ref.packed, if_absent=True)
        assert b"".join(Blobs(shared.client(shared.roles()[0])).read(ref)) == content


def test_tracking_client_cannot_keep_what_it_has_read_on_the_decider(shared):
    """An invalidation follows the reply at once."""
    with shared.redis(shared.roles()[-1]) as redis:
        redis.ask(["HELLO", 3], ["CLIENT", "TRACKING", "ON"])
        redis.ask(["MULTI"], ["GET", "tracked"], ["INCR", "tracked/reads"], ["EXEC"])
        assert redis("PING").split() == b">2 $10 invalidate *1 $7 tracked".split()


@pytest.mark.fast
def test_every_writing_command_is_classified():
    """A new command that writes must be listed either as conditional or here."""
    plain = {"setex", "psetex", "getex", "mset", "del", "unlink", "flushdb", "flushall", "persist"}
    plain |= {"hset", "hmset", "hdel", "hpersist", "sadd", "srem", "zrem"}
    assert {command.name for command in COMMANDS.values() if command.writes} - CONDITIONS.keys() == plain


class Overlap(NamedTuple):
    """A plain write, the conditional one that is repeated beside it, and the answer that shows its loss."""

    plain: str | Callable
    repeated: str = "APPEND KEY 0"
    question: str = "GETRANGE KEY 0 0"
    lost: bytes = b"$1\r\n1\r\n"
    setup: str = "SET KEY 1"


def put(node, _, key):
    node.put(key, "2", keyspace="redis")


def delete_prefix(history, node, _, key):
    node.call("kv.delete_prefix", prefix=key, keyspace="redis", history=history)


def put_expiring_field(node, _, key):
    field = {"name": "f", "value": "1", "expires_ms": int(time.time() + 600) * 1000}
    node.call("kv.put_members", key=key, keyspace="redis", type="hash", members=[field])


HAS_NO_TTL = "TTL KEY", b":-1\r\n"
COUNTS_IN_A_FIELD = "HINCRBY KEY f 1", "HTTL KEY FIELDS 1 f", b"*1\r\n:-1\r\n", "HSET KEY f 1"
OVERLAPS = {
    "expire": Overlap("EXPIRE KEY 600", "APPEND KEY 0", *HAS_NO_TTL),
    "hexpire": Overlap("HEXPIRE KEY 600 FIELDS 1 f", *COUNTS_IN_A_FIELD),
    "put-members": Overlap(put_expiring_field, *COUNTS_IN_A_FIELD),
    "set": Overlap("SET KEY 2"),
    "del": Overlap("DEL KEY"),
    "put": Overlap(put),
    "flushdb": Overlap("FLUSHDB"),
    "delete-prefix": Overlap(partial(delete_prefix, False)),
    "delete-prefix-with-history": Overlap(partial(delete_prefix, True)),
    "delete-pattern": Overlap(lambda _, redis, key: redis("EVAL", DELETE_MATCHING, 0, f"{key}*")),
    "undeclared": Overlap("SET KEY 2", f"EVAL {APPENDER} 0 KEY"),
    "undeclared-put": Overlap(put, f"EVAL {APPENDER} 1 other KEY"),
    "undeclared-multi": Overlap("EXPIRE KEY 600", f"MULTI;EVAL {APPENDER} 0 KEY;EXEC", *HAS_NO_TTL),
}


def ask(redis, commands, key):
    """Send the commands between semicolons at once, and return the last reply."""
    return redis.ask(*(command.replace("KEY", key).split() for command in commands.split(";")))[-1]


@pytest.mark.parametrize("role", [0, 2], ids=["decider", "other"])
@pytest.mark.parametrize("case", OVERLAPS)
def test_decision_undoes_no_plain_write_of_the_same_node(shared, role, case):
    """One client keeps a conditional write in flight, and another client of its node writes the same key."""
    name, (plain, repeated, question, lost, setup) = shared.roles()[role], OVERLAPS[case]

    def repeat(key, is_done):
        while not is_done.is_set():
            ask(first, repeated, key)

    with shared.redis(name) as first, shared.redis(name) as second, ThreadPoolExecutor(1) as pool:
        for key in (f"{name}/{case}/{number:02}" for number in range(ROUNDS)):
            ask(second, setup, key)
            repeating = pool.submit(repeat, key, is_done := Event())
            try:
                ask(second, repeated, key)
                if callable(plain):
                    plain(shared.client(name), second, key)
                else:
                    ask(second, plain, key)
            finally:
                is_done.set()
            repeating.result()
            assert ask(second, question, key) != lost


@pytest.mark.parametrize("role", [0, 2], ids=["decider", "other"])
def test_script_with_an_undeclared_key_takes_effect_once(shared, role):
    """The first attempt leaves neither a write nor a message, also within a pipeline and behind `pcall`."""
    name = shared.roles()[role]
    script = """local id = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', KEYS[1], id)
        pcall(redis.pcall, 'SET', KEYS[1] .. id, 'job') return id"""
    key = f"ids/{name}/"
    add = ["EVAL", script, 1, key]
    with shared.redis(name) as subscriber, shared.redis(name) as redis:
        subscriber("SUBSCRIBE", key)
        assert redis.ask(["INCR", key], add, add, ["INCR", key]) == [b":%d\r\n" % it for it in (1, 2, 3, 4)]
        assert redis(*add) == b":5\r\n"
        assert redis("EXISTS", *(f"{key}{number}" for number in range(1, 7))) == b":3\r\n"
        assert [subscriber.answer().split()[-1] for _ in range(3)] == [b"2", b"3", b"5"]


@pytest.mark.parametrize("role", [0, 2], ids=["decider", "other"])
def test_pipeline_runs_although_its_client_has_gone(shared, role):
    """The commands that wait behind a decision are executed after a client has sent them and closed at once."""
    name = shared.roles()[role]
    host, _, port = shared.address(name, "redis").rpartition(":")
    keys = [f"gone/{name}/{number}" for number in range(ROUNDS)]
    for key in keys:
        with socket.create_connection((host, int(port))) as client:
            client.sendall(f"INCR {key}\r\nPING\r\n".encode() * 3 + f"SET {key} done\r\n".encode())
    with shared.redis(name) as redis:
        shared.wait_until(lambda: all(redis("GET", key) == b"$4\r\ndone\r\n" for key in keys))
