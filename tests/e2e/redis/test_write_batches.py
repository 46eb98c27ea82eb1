"""Writes that share a batch behave like writes that are sent one by one, on every frontend."""

import json
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from peernode.frontends.redis.database import RESERVED_PREFIXES
from peernode.limits import WRITE_BATCH_KEYS
from peernode.protocol.limits import KEY_BYTES_MAX

from ...integration.frontends.raw_client import RawClient, request
from ...waiting import DEADLINE_S
from ..harness.daemons import daemons_in
from .resp import Request, RespClient, encode, split_array
from .servers import free_port

OK = b"+OK\r\n"
SEEDS = range(2)
COUNTER = b"counter"
"""The only key that is incremented. Its events are not compared, because those of one commit are combined."""
KEYS = (COUNTER, b"b", b"c", b"d", b"e\r\n")
INVALID_KEYS = (b"", b"k" * (KEY_BYTES_MAX + 1))
ODD_VALUES = (b"", b"\r\n", b"\xfe", b"v" * 1000, *RESERVED_PREFIXES)


class Server(NamedTuple):
    socket: Path
    redis: int
    http: int


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with daemons_in(tmp_path_factory.mktemp("node")) as daemons:
        redis, http = free_port(), free_port()
        node = daemons("a").start("--redis", f"127.0.0.1:{redis}", "--http", f"127.0.0.1:{http}")
        yield Server(node.directory / "sock", redis, http)


def random_item(rng: Random) -> tuple[bytes, bytes]:
    key = rng.choice(KEYS if rng.random() < 0.95 else INVALID_KEYS)
    return key, b"%d" % rng.randrange(1000) if rng.random() < 0.8 else rng.choice(ODD_VALUES)


def random_commands(rng: Random) -> Iterator[Request]:
    """Yield mostly SETs, mixed with the commands that must see them or that change how they are handled."""
    for _ in range(200):
        key, value = random_item(rng)
        write = ("SET", key, value)
        others: list[list[Request]] = [
            [("GET", key)],
            [write, ("GET", key)],
            [(*write, "EX", rng.choice((0, 9000))), ("PERSIST", key)],
            [("SETEX", key, 9000, value)],
            [(*write, rng.choice(("NX", "GET", "KEEPTTL")))],
            [("MSET", key, value, *random_item(rng))],
            [("INCR", COUNTER)],
            [("DEL", key)],
            [("DEL", key), ("HSET", key, "field", "v")],
            [("SELECT", rng.randrange(2))],
            [("MULTI",), write, (rng.choice(("EXEC", "DISCARD")),)],
            [("WATCH", rng.choice(KEYS)), write, ("MULTI",), ("GET", key), ("EXEC",)],
            [("EVAL", "return redis.call('get', KEYS[1])", 1, key)],
        ]
        yield from [write] if rng.random() < 0.6 else rng.choice(others)
    for database in (1, 0):
        yield from [("SELECT", database), ("MGET", *KEYS)]


def run_commands(
    port: int, commands: list[Request], *, is_pipelined: bool, has_events: bool
) -> tuple[list[bytes], dict[bytes, list[bytes]]]:
    """Return the replies to `commands` on empty databases, and the keyspace events by channel."""
    events = defaultdict(list)
    with RespClient(port) as client, RespClient(port) as listener:
        assert client("FLUSHALL") == OK
        assert client("CONFIG", "SET", "notify-keyspace-events", "KA" if has_events else "") == OK
        listener("PSUBSCRIBE", "*")
        replies = client.ask(*commands) if is_pipelined else [client(*it) for it in commands]
        client("PUBLISH", "end", "")
        while (message := split_array(listener.answer()))[2] != b"$3\r\nend\r\n":
            if COUNTER not in message[2]:
                events[message[2]].append(message[3])
        assert client("CONFIG", "SET", "notify-keyspace-events", "") == OK
    return replies, events


@pytest.mark.parametrize("has_events", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_pipelined_commands_equal_single_ones(server: Server, seed: int, has_events: bool) -> None:
    """A pipeline gets the same replies, and causes the same events for each key, as its commands one by one."""
    commands = list(random_commands(Random(seed)))
    single, pipelined = (
        run_commands(server.redis, commands, is_pipelined=it, has_events=has_events) for it in (False, True)
    )
    assert pipelined == single
    assert bool(single[1]) == has_events


def random_calls(rng: Random) -> Iterator[tuple[str, dict[str, object]]]:
    for _ in range(150):
        key, value = random_item(rng)
        options = rng.choice(
            [{}] * 6 + [{"ttl_ms": 0}, {"ttl_ms": 9_000_000}, {"if_absent": True}, {"acks": 1}]
        )
        if rng.random() < 0.85:
            yield "kv.put", {"key": key, "value": value, **options}
        else:
            yield "kv.delete", {"key": key}


def run_calls(path: Path, seed: int, *, is_pipelined: bool) -> tuple[list[object], list[object]]:
    """Return the responses to random calls and the watch events, with each version replaced by its call's number."""
    keyspace = {"keyspace": f"calls-{seed}-{is_pipelined}"}
    calls = [
        request(name, params | keyspace, at) for at, (name, params) in enumerate(random_calls(Random(seed)))
    ]
    with RawClient(path) as client, RawClient(path) as watcher:
        assert watcher.ask("kv.watch", keyspace)[2] is None
        responses: list[Any] = []
        for group in [calls] if is_pipelined else [[it] for it in calls]:
            client.send(b"".join(group))
            responses += [client.receive() for _ in group]
        client.ask("kv.put", {"key": b"end", "value": b"", **keyspace})
        changes: list[Any] = []
        while not changes or changes[-1]["key"] != b"end":
            message = watcher.receive()
            assert message is not None
            changes += message[2][0]["events"]
    numbers = {result.get("version"): at for _, at, _, result in responses if result}
    return (
        [error["code"] if error else sorted(result) for _, _, error, result in sorted(responses)],
        [(it["key"], it.get("value"), numbers[it["version"]]) for it in changes[:-1]],
    )


@pytest.mark.parametrize("seed", SEEDS)
def test_pipelined_calls_equal_single_ones(server: Server, seed: int) -> None:
    """Pipelined writes on the socket get the same responses and watch events as single ones."""
    single, pipelined = (run_calls(server.socket, seed, is_pipelined=it) for it in (False, True))
    assert pipelined == single


def test_cached_read_sees_the_put_before_it(server: Server) -> None:
    """A `kv.get` whose response is cached still sees a put that precedes it in the same pipeline."""
    with RawClient(server.socket) as client:
        for value in (b"1", b"2", b"3"):
            client.send(
                request("kv.put", {"key": b"k", "value": value}) + request("kv.get", {"key": b"k"}, 2)
            )
            responses: list[Any] = [client.receive(), client.receive()]
            assert max(responses)[3]["value"] == value


def test_clients_write_to_their_own_databases(server: Server) -> None:
    """Long pipelines of several clients each end up in the selected database, and FLUSHDB deletes all of them."""
    keys = range(3 * WRITE_BATCH_KEYS)
    with ExitStack() as stack:
        clients = {number: stack.enter_context(RespClient(server.redis)) for number in (2, 3, 4)}
        for number, client in clients.items():
            assert client("SELECT", number) == OK
            client.sock.sendall(b"".join(encode(("SET", key, number)) for key in keys))
        for number, client in clients.items():
            assert {client.answer() for _ in keys} == {OK}
            assert set(split_array(client("MGET", *keys))) == {b"$1\r\n%d\r\n" % number}
            assert client.ask(("SET", "last", ""), ("FLUSHDB",), ("KEYS", "*")) == [OK, OK, b"*0\r\n"]


def test_concurrent_http_puts_get_their_own_responses(server: Server) -> None:
    """Each of several simultaneous HTTP writes gets the version of its own key, or its own error."""
    values = [b"1", b"2", RESERVED_PREFIXES[0], b"3", b"4"]
    with ExitStack() as stack, RawClient(server.socket) as reader:
        clients = [
            stack.enter_context(closing(HTTPConnection("127.0.0.1", server.http, DEADLINE_S))) for _ in values
        ]
        for at, client in enumerate(clients):
            client.request("PUT", f"/v1/kv/http{at}", values[at])
        for at, client in enumerate(clients):
            response = client.getresponse()
            body, stored = json.load(response), reader.ask("kv.get", {"key": f"http{at}"})[3]
            if values[at] in RESERVED_PREFIXES:
                assert (response.status, stored) == (400, None)
            else:
                assert (stored["value"], stored["version"]) == (values[at], body["version"])
