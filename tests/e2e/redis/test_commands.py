"""Tests of Redis guarantees that go beyond single replies: ordering, durability, cursors and limits."""

from random import Random

import pytest

from peernode.protocol.limits import VALUE_BYTES_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemons
from .resp import RespClient, encode, split_array
from .servers import free_port

pytestmark = pytest.mark.fast

OK = b"+OK\r\n"


def bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def test_pipelined_commands_see_earlier_writes(redis: RespClient) -> None:
    """Each command in a pipeline sees the writes of earlier commands, even before they are durable."""
    requests = [("SET", "n", 1), ("INCR", "n"), ("APPEND", "n", 0), ("GET", "n"), ("DEL", "n"), ("GET", "n")]
    assert redis.ask(*requests) == [OK, b":2\r\n", b":2\r\n", b"$2\r\n20\r\n", b":1\r\n", b"$-1\r\n"]


@pytest.mark.slow
def test_acknowledged_writes_survive_a_kill(daemons: Daemons) -> None:
    """Every acknowledged write survives kill -9."""
    port = free_port()
    node = daemons("a").start("--redis", f"127.0.0.1:{port}")
    with RespClient(port) as redis:
        written = [redis("INCRBY", f"k{number % 7}", number) for number in range(100)]
    node.kill()
    node.start("--redis", f"127.0.0.1:{port}")
    with RespClient(port) as redis:
        assert [bulk(it[1:-2]) for it in written[-7:]] == [redis("GET", f"k{n % 7}") for n in range(93, 100)]


def test_scan_returns_all_keys_that_exist_throughout(redis: RespClient) -> None:
    """SCAN returns every key that exists throughout the scan, while other keys are written between pages."""
    rng = Random(1)
    stay = {f"stay:{number}" for number in range(300)}
    redis("MSET", *(word for key in stay for word in (key, "1")))
    found: set[str] = set()
    cursor = b"0"
    while True:
        answer = redis("SCAN", cursor, "COUNT", 7)
        words = answer.split(b"\r\n")
        cursor = words[2]
        found |= {word.decode() for word in words if word.startswith(b"stay:")}
        if cursor == b"0":
            break
        redis.ask(
            ("SET", f"other:{rng.random()}", 1),
            ("SET", f"z{rng.random()}", 1),
            ("DEL", f"other:{rng.random()}"),
        )
    assert stay == found


def test_oversized_value_fails_only_its_own_request(redis: RespClient) -> None:
    """An oversized value gets an error, and the next request in the same pipeline succeeds."""
    refused, taken = redis.ask(
        ("SET", "k", b"x" * (VALUE_BYTES_MAX + 1)), ("SET", "k", b"x" * VALUE_BYTES_MAX)
    )
    assert (refused[:29], taken) == (b"-ERR the request is too large", OK)


def test_protocol_error_closes_the_connection(redis: RespClient) -> None:
    """On malformed input, the node replies to earlier requests, sends an error and disconnects, like Redis."""
    redis.sock.sendall(b"PING\r\n*1\r\n:1\r\nPING\r\n")
    assert [
        redis.answer(),
        redis.answer(),
    ] == [b"+PONG\r\n", b"-ERR Protocol error: expected '$', got ':'\r\n"]
    with pytest.raises(EOFError):
        redis.answer()


def test_slow_reader_does_not_block_other_clients(redis: RespClient, port: int) -> None:
    """A client with many unread replies does not block other clients, and eventually receives them all."""
    redis("SET", "k", b"x" * VALUE_BYTES_MAX)
    requests = 100
    redis.sock.sendall(b"GET k\r\n" * requests)
    with RespClient(port) as other:
        assert other("PING") == b"+PONG\r\n"
    assert {VALUE_BYTES_MAX + 11} == {len(redis.answer()) for _ in range(requests)}


def test_databases_are_isolated(redis: RespClient) -> None:
    """Writing to or flushing one Redis database does not affect another."""
    redis.ask(
        ("SET", "k", "zero"), ("SELECT", 1), ("SET", "k", "one"), ("FLUSHDB",), ("GET", "k"), ("SELECT", 0)
    )
    assert redis("GET", "k") == b"$4\r\nzero\r\n"


def test_watch_sees_what_another_client_writes(redis: RespClient, port: int) -> None:
    """Another client's write to a watched key aborts the whole transaction."""
    redis.ask(("SET", "k", 1), ("WATCH", "k"), ("MULTI",), ("SET", "k", 2))
    with RespClient(port) as other:
        other("SET", "k", 3)
    assert redis.ask(("EXEC",), ("GET", "k")) == [b"*-1\r\n", b"$1\r\n3\r\n"]


def test_list_commands_are_rejected_with_an_alternative(redis: RespClient) -> None:
    """The error for a list command suggests keeping queues in Redis or PostgreSQL."""
    assert b"keep the queue in Redis or PostgreSQL" in redis("LPUSH", "jobs", "1")


@pytest.mark.slow
def test_a_large_database_is_emptied_while_others_are_served(redis: RespClient, port: int) -> None:
    """FLUSHDB of many keys replies only when all are deleted, and other clients are served meanwhile."""
    items = [word for number in range(20_000) for word in (f"k{number}", "1")]
    redis("MSET", *items)
    with RespClient(port) as other:
        redis.sock.sendall(b"FLUSHDB\r\nDBSIZE\r\n")
        assert other("PING") == b"+PONG\r\n"
    assert [redis.answer(), redis.answer()] == [OK, b":0\r\n"]


def test_client_can_be_killed_with_a_request_pending(redis: RespClient, port: int) -> None:
    """CLIENT KILL succeeds for a client that has a request pending, and the node keeps running."""
    with RespClient(port) as busy, RespClient(port) as other:
        number = int(other("CLIENT", "ID")[1:])
        busy.sock.sendall(
            encode(["MSET", *["key", "value"] * 10_000])
        )  # keeps the node busy, so that it reads the next two requests together
        redis.sock.sendall(encode(["CLIENT", "KILL", "ID", number]))
        other.sock.sendall(b"PING\r\n")
        assert [redis.answer(), busy.answer()] == [b":1\r\n", OK]


@pytest.mark.slow
def test_flushdb_completes_after_its_client_disconnects(redis: RespClient, port: int) -> None:
    """FLUSHDB deletes all keys even if its client disconnects before it finishes."""
    redis("MSET", *[word for number in range(20_000) for word in (f"k{number}", "1")])
    with RespClient(port) as other:
        other.sock.sendall(b"FLUSHDB\r\n")
        wait_until(lambda: redis("DBSIZE") != b":20000\r\n", what="the first keys to go")
    wait_until(lambda: redis("DBSIZE") == b":0\r\n", what="the last ones")


def test_handshake_commands_return_the_expected_fields(redis: RespClient) -> None:
    """HELLO, INFO and CONFIG GET return the fields that Redis clients check when they connect."""
    hello = split_array(redis("HELLO", 3))
    assert bulk(b"standalone") in hello and bulk(b"master") in hello
    assert b"loading:0" in redis("INFO")
    assert bulk(b"appendonly") in redis("CONFIG", "GET", "append*")


def test_values_expiries_and_counters_replicate(two: tuple[int, int]) -> None:
    """Values and expiry times replicate, WAIT counts the peer, and increments on both nodes add up."""
    with RespClient(two[0]) as one, RespClient(two[1]) as other:
        wait_until(lambda: one("WAIT", 1, 100) == b":1\r\n", what="the other node")
        one.ask(("SET", "k", "v", "PXAT", 4102444800000), ("INCRBY", "n", 5))
        wait_until(lambda: other("GET", "n") == b"$1\r\n5\r\n", what="the count")
        assert other.ask(("GET", "k"), ("PEXPIRETIME", "k")) == [b"$1\r\nv\r\n", b":4102444800000\r\n"]
        one("INCR", "n")
        other("INCR", "n")
        wait_until(lambda: {one("GET", "n"), other("GET", "n")} == {b"$1\r\n7\r\n"}, what="both counts")


@pytest.mark.slow
def test_concurrent_incr_returns_unique_values(port: int, redis: RespClient) -> None:
    """Concurrent INCRs on one node return distinct values, even while earlier ones are not yet durable."""
    clients = [RespClient(port) for _ in range(20)]
    rounds = 60
    for _ in range(rounds):
        for client in clients:
            client.sock.sendall(b"INCR ids\r\n")
    replies = [client.answer() for client in clients for _ in range(rounds)]
    for client in clients:
        client.close()
    assert [b":%d\r\n" % number for number in range(1, len(replies) + 1)] == sorted(
        replies, key=lambda it: int(it[1:])
    )


def test_info_counts_hits_misses_and_expired_keys(redis: RespClient) -> None:
    """INFO counts expired keys, and one hit or miss per key of a read command."""
    redis.ask(
        ("CONFIG", "RESETSTAT"), ("SET", "a", "1"), ("HSET", "h", "f", "v"), ("SET", "short", "v", "PX", 1)
    )
    redis.ask(
        ("GET", "a"),
        ("MGET", "a", "b", "c"),
        ("HGETALL", "h"),
        ("TTL", "nosuch"),
        ("INCR", "n"),
        ("KEYS", "*"),
    )
    wait_until(lambda: b"expired_keys:1\r" in redis("INFO", "stats"))
    assert b"keyspace_hits:3\r\nkeyspace_misses:3\r\n" in redis("INFO", "stats")


@pytest.mark.slow
def test_key_counts_of_a_large_database_are_exact(daemons: Daemons) -> None:
    """Key and expiry counts stay exact after writes, deletes, TTL changes, expiries and a restart."""
    port = free_port()
    node = daemons("a").start("--redis", str(port))
    with RespClient(port) as client:
        client.ask(*(("SET", f"k{at}", "v" * 500) for at in range(4000)))
        client.ask(("DEL", "k0"), ("EXPIRE", "k1", 999), ("SET", "k2", "v", "EX", 999), ("PEXPIRE", "k3", 1))
        client.ask(("INCR", "n"), ("EXPIRE", "n", 999), ("PERSIST", "k2"), ("MOVE", "k4", 1))
        wait_until(lambda: b"db0:keys=3998,expires=2," in client("INFO", "keyspace"))
    node.terminate()
    node.start("--redis", str(port))
    with RespClient(port) as client:
        assert client.ask(("SET", "k0", "again"), ("DBSIZE",))[1] == b":3999\r\n"
        wait_until(lambda: b"db0:keys=3999,expires=2," in client("INFO", "keyspace"))


@pytest.mark.slow
def test_a_key_is_found_among_many_that_were_deleted(redis: RespClient) -> None:
    """RANDOMKEY finds the only live key among thousands of tombstones."""
    dead = [f"{side}:{at}" for side in "az" for at in range(1500)]
    redis.ask(("MSET", *(word for key in (*dead, "m") for word in (key, "v"))), ("DEL", *dead))
    assert redis.ask(*[("RANDOMKEY",)] * 5) == [bulk(b"m")] * 5
