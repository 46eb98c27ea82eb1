"""Tests of the node-local TTL cache on three daemons: entries, cluster-wide invalidation and subscribers."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode.client import Client, Notice, PeernodeError
from peernode.client.calls.requests import cache_subscribe
from peernode.client.transport.channel import Channel

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in

pytestmark = pytest.mark.fresh_interpreter

THREE = ("a", "b", "c")
Clients = dict[str, Client]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """Three daemons, all linked to each other."""
    with daemons_in(tmp_path_factory.mktemp("cache")) as daemons:
        daemons.start("abc")
        yield daemons


@pytest.fixture
def on(cluster: Daemons) -> Iterator[Clients]:
    """A client of each daemon, with all caches cleared."""
    clients = {daemon.name: daemon.connect() for daemon in cluster.all}
    for client in clients.values():
        client.cache_clear()
    yield clients
    for client in clients.values():
        client.close()


def cached_keys(client: Client, *keys: str) -> list[str]:
    """Return the subset of `keys` that is in the node's cache."""
    return [key for key in keys if client.cache_get(key) is not None]


def put_everywhere(on: Clients, *keys: str) -> None:
    for client in on.values():
        for key in keys:
            client.cache_put(key, "v")


# Local entries


@pytest.mark.long
def test_entries_are_not_replicated(on: Clients) -> None:
    """A cache entry is absent on other nodes, even after a later write to the store has replicated."""
    on["a"].cache_put("k", b"\xffvalue")
    on["a"].put("witness", "1")
    wait_until(lambda: on["b"].get("witness"))

    assert on["a"].cache_get("k").value == b"\xffvalue"
    assert (on["b"].cache_get("k"), on["a"].get("k")) == (None, None)
    assert (on["a"].cache_delete("k"), on["a"].cache_delete("k"), cached_keys(on["a"], "k")) == (
        True,
        False,
        [],
    )


def test_the_default_ttl_is_five_minutes(on: Clients) -> None:
    """Cache entries have a TTL of five minutes by default, and reads return the remaining time."""
    for ttl_s, options in ((300, {}), (700, {"ttl": 700})):
        began_s = time.monotonic()
        on["a"].cache_put("k", "v", **options)
        left_ms = on["a"].cache_get("k").expires_in_ms
        spent_ms = 1000 * (time.monotonic() - began_s)

        assert 1000 * ttl_s - spent_ms - 1 <= left_ms <= 1000 * ttl_s


def test_expired_entries_are_evicted_without_access(on: Clients) -> None:
    """The daemon removes expired cache entries even if no client reads or writes the cache."""
    before = on["a"].cache_stats()["expired"]
    on["a"].cache_put("short", "v", ttl=0.05)

    wait_until(lambda: on["a"].cache_stats()["entries"] == 0)
    assert on["a"].cache_stats()["expired"] == before + 1


# Cluster-wide invalidation


@pytest.mark.long
def test_an_invalidated_key_leaves_every_node(on: Clients) -> None:
    """Invalidating a key removes only that key on all nodes, and subscribers learn the originating node."""
    put_everywhere(on, "user/1", "user/2")
    with on["c"].cache_subscribe() as notices:
        assert on["a"].cache_invalidate("user/1") == 1
        received = notices.hear(DEADLINE_S)
        assert cached_keys(on["c"], "user/1", "user/2") == ["user/2"], "told when it was dropped"

    assert received == Notice("cache.invalidated", {"subscription": 1, "key": b"user/1", "origin": "a"})
    wait_until(lambda: cached_keys(on["b"], "user/1", "user/2") == ["user/2"])
    assert cached_keys(on["a"], "user/1", "user/2") == ["user/2"]


def test_an_invalidated_pattern_leaves_every_node(on: Clients) -> None:
    """Invalidating a pattern removes exactly the matching keys on all nodes."""
    keys = ("user/1/name", "user/1/mail", "user/12/name", "group/1/name")
    put_everywhere(on, *keys)
    with on["a"].cache_subscribe() as notices:
        assert on["b"].cache_invalidate(pattern="user/1/*") == 2
        assert notices.hear(DEADLINE_S).params == {"subscription": 1, "pattern": b"user/1/*", "origin": "b"}

    for name in THREE:
        wait_until(lambda name=name: cached_keys(on[name], *keys) == ["user/12/name", "group/1/name"])


def test_local_invalidation_is_not_broadcast(on: Clients) -> None:
    """A local invalidation reaches only the cache and the subscribers of its own node."""
    put_everywhere(on, "k", "witness")
    with on["a"].cache_subscribe() as here, on["b"].cache_subscribe() as there:
        assert on["a"].cache_invalidate("k", local=True) == 1
        assert here.hear(DEADLINE_S).params["key"] == b"k"
        on["a"].cache_invalidate("witness")
        assert there.hear(DEADLINE_S).params["key"] == b"witness"
    assert (cached_keys(on["a"], "k"), cached_keys(on["b"], "k")) == ([], ["k"])


def test_invalidation_arrives_after_the_preceding_write(on: Clients) -> None:
    """An invalidation arrives after the store write that preceded it, so a refill never reads the old value."""
    with on["b"].cache_subscribe("price") as notices:
        for price in range(50):
            on["a"].put("price", str(price))
            on["a"].cache_invalidate("price")
            assert notices.hear(DEADLINE_S).method == "cache.invalidated"
            assert on["b"].get("price").value == str(price).encode()


# Subscribers


@pytest.mark.fast
def test_subscriber_receives_only_matching_invalidations(on: Clients) -> None:
    """A subscriber receives invalidated keys that match its pattern, and patterns that may overlap it."""
    with on["b"].cache_subscribe("user/?") as notices:
        for key in ("group/1", "user/12", "user/1"):
            on["a"].cache_invalidate(key)
        for pattern in ("group/*", "us*", "*"):
            on["a"].cache_invalidate(pattern=pattern)
        received = [notices.hear(DEADLINE_S).params for _ in range(3)]

    assert [what.get("key") or what["pattern"] for what in received] == [b"user/1", b"us*", b"*"]


def test_subscriber_is_notified_immediately(on: Clients) -> None:
    """A notification is sent before the daemon's next response, without waiting for a heartbeat."""
    with on["a"].cache_subscribe() as notices:
        for number in range(100):
            on["a"].cache_invalidate(str(number), local=True)
            on["a"].cache_get("k")  # like the invalidation, this gives the node nothing else to send
            assert notices.hear(0).params["key"] == str(number).encode()


def test_a_subscription_ends_with_its_connection(on: Clients) -> None:
    """Subscriptions are numbered per connection, and are removed when the connection closes."""
    with Channel(on["b"].path) as one, Channel(on["b"].path) as other:
        numbers = [channel.call(cache_subscribe(None))["subscription"] for channel in (one, other, one)]
        assert numbers == [1, 1, 2]
        assert on["b"].cache_stats()["subscriptions"] == 3

    wait_until(lambda: on["b"].cache_stats()["subscriptions"] == 0)


def test_slow_subscriber_does_not_affect_others(on: Clients, cluster: Daemons) -> None:
    """A subscriber that does not read gets a count of lost notifications at each gap. Others lose nothing."""
    keys = [f"{number:04}/".ljust(1000, "x").encode() for number in range(3000)]
    with on["b"].cache_subscribe() as asleep, on["b"].cache_subscribe() as awake:
        before_kib = resident_kib(cluster.all[1])
        for start in range(0, len(keys), 100):
            some = keys[start : start + 100]
            on["a"].call_many([("cache.invalidate", {"key": key}) for key in some])
            assert [awake.hear(DEADLINE_S).params["key"] for _ in some] == some
        grown_kib = resident_kib(cluster.all[1]) - before_kib

        position = lost = 0
        while position < len(keys):
            method, params = asleep.hear(DEADLINE_S)
            if method == "lagged":
                lost += params["lost"]
                position += params["lost"]
            else:
                assert params["key"] == keys[position]
                position += 1
        on["a"].cache_invalidate("afterwards")
        assert asleep.hear(DEADLINE_S).params["key"] == b"afterwards"

    assert lost > 500
    assert grown_kib < 16 * 1024


def test_subscriptions_of_one_client_are_bounded(on: Clients) -> None:
    """Subscriptions beyond the per-connection limit are rejected, and the connection stays open."""
    with Channel(on["a"].path) as channel:
        answers = channel.call_many([("cache.subscribe", {})] * 257)

        assert [answer["subscription"] for answer in answers[:256]] == list(range(1, 257))
        assert (answers[256].code, on["a"].cache_stats()["subscriptions"]) == ("overloaded", 256)


# Errors


@pytest.mark.parametrize(
    ("method", "params", "code", "told"),
    [
        ("cache.put", {"key": "", "value": "v"}, "invalid", "the key is empty"),
        ("cache.put", {"key": "k" * 1025, "value": "v"}, "too_large", "1025 bytes"),
        ("cache.put", {"key": "k", "value": b"v" * 262145}, "too_large", "262145 bytes"),
        ("cache.put", {"key": "k", "value": "v", "ttl_ms": 0}, "invalid", "the TTL is 0 ms"),
        ("cache.get", {"key": "never"}, "not_found", "'never'"),
        ("cache.invalidate", {}, "invalid", "one of `key` and `pattern`"),
        ("cache.invalidate", {"key": "k", "pattern": "k"}, "invalid", "one of `key` and `pattern`"),
        ("cache.invalidate", {"key": ""}, "invalid", "the key must be 1 to 1024 bytes long, but is 0"),
        (
            "cache.invalidate",
            {"pattern": "p" * 1025},
            "invalid",
            "the pattern must be 1 to 1024 bytes long, but is 1025",
        ),
        ("cache.subscribe", {"pattern": ""}, "invalid", "the pattern must be 1 to 1024 bytes long, but is 0"),
    ],
)
def test_invalid_cache_requests_are_rejected(
    on: Clients, method: str, params: dict[str, object], code: str, told: str
) -> None:
    """An invalid cache request fails with a specific error code and message."""
    with pytest.raises(PeernodeError) as refused:
        on["a"].call(method, **params)
    assert refused.value.code == code
    assert told in refused.value.message


# The command line


@pytest.mark.fast
def test_the_command_line_puts_gets_and_drops(on: Clients, cluster: Daemons) -> None:
    """`cache` commands print data on stdout and messages on stderr, and exit with 3 on a miss."""

    def run(*arguments: str) -> tuple[int, str, str]:
        done = cluster.command("cache", *arguments, "--node", "a")
        return done.returncode, done.stdout, done.stderr

    assert run("put", "k", "v", "--ttl", "10m") == (0, "", "ok\n")
    assert run("get", "k") == (0, "v", "")
    code, out, _ = run("get", "k", "--json")
    shown = json.loads(out)
    assert (code, shown["key"], shown["value"], sorted(shown)) == (
        0,
        "k",
        "v",
        ["expires_in_ms", "key", "value"],
    )
    assert 0 < shown["expires_in_ms"] <= 600_000
    assert run("del", "k", "never") == (0, "", "deleted 1 of 2\n")
    assert run("del", "k", "--json") == (3, '{"deleted": 0}\n', "")
    code, out, err = run("get", "k")
    assert (code, out, err.endswith("error: the key 'k' is not in this node's cache\n")) == (3, "", True)
    code, out, err = run("get", "k", "--json")
    assert (code, out, json.loads(err)["error"]["code"]) == (3, "", "not_found")
    assert run("invalidate")[:2] == (2, "")


def test_the_command_line_invalidates_everywhere(on: Clients, cluster: Daemons) -> None:
    """`cache invalidate` accepts keys and patterns together, and affects all nodes unless --local is given."""
    put_everywhere(on, "a/1", "a/2", "b", "c")
    local = cluster.command("cache", "invalidate", "c", "--local", "--node", "a", "-o", "jsonl")
    everywhere = cluster.command("cache", "invalidate", "b", "--pattern", "a/*", "--node", "a")

    assert (local.stdout, everywhere.stderr) == (
        '{"removed": 1}\n',
        "removed 3 from this node's cache, and notified the other nodes\n",
    )
    for name in ("b", "c"):
        wait_until(lambda name=name: cached_keys(on[name], "a/1", "a/2", "b", "c") == ["c"])


def test_the_command_line_shows_statistics(cluster: Daemons, daemons: Daemons) -> None:
    """`cache stats` prints its counters as text or JSON. They start at zero on a new daemon."""
    fresh: Daemon = daemons("fresh").start()
    with fresh.connect() as client:
        client.cache_put("k", "v")
        client.cache_get("k")
        client.cache_get("never")
        client.cache_invalidate("k")
        client.cache_put("k", "v")
    shown = json.loads(daemons.command("cache", "stats", "--json").stdout)
    lines = daemons.command("cache", "stats").stdout.splitlines()

    bytes_held = shown.pop("bytes")
    assert shown == {
        "entries": 1,
        "entries_max": 100_000,
        "bytes_max": 64 << 20,
        "hits": 1,
        "misses": 1,
        "hit_rate": 0.5,
        "evictions": 0,
        "expired": 0,
        "invalidations": 1,
        "invalidated": 1,
        "emptied": 0,
        "subscriptions": 0,
    }
    assert bytes_held > len("kv")
    assert lines[2].split() == ["hits", "1", "of", "2", "(50.0%)"]
    assert daemons.command("cache", "clear", "--json").stdout == '{"removed": 1}\n'


def resident_kib(daemon: Daemon) -> int:
    """Resident memory of the process."""
    status = Path(f"/proc/{daemon.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in status if line.startswith("VmRSS:"))
