"""Tests of the near cache, a client-side read cache.

A cached read must never be older than a state that the client's connection has already seen.
"""

import os
import signal
import time
from pathlib import Path
from random import Random
from threading import Event, Thread

import anyio
import pytest

import peernode
from peernode.client import Client, NoDaemon, TimedOut

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.patched_daemon import patched
from .cached_reads import NEAR_BYTES, MonotonicReadChecker, Stale, near, write
from .children import in_child

ROUNDS = 400
KEYS_EACH = 3


def value(node: Client, key: str) -> bytes | None:
    item = node.get(key)
    return item.value if item is not None else None


def play(one: Daemon, others: list[Daemon]) -> None:
    """Write separate keys on each node while several threads check reads through one near cache."""
    done, checker, failures = Event(), MonotonicReadChecker(), list[Stale]()
    names = [daemon.name for daemon in (one, *others)]
    keys = [f"{name}{number}" for name in names for number in range(KEYS_EACH)]

    def change(daemon: Daemon) -> None:
        random, number = Random(daemon.name), 0
        with daemon.connect() as node:
            while not done.is_set():
                number += 1
                write(node, f"{daemon.name}{number % KEYS_EACH}", number, random)

    def read(node: Client, own: str) -> None:
        random = Random(own)
        try:
            for number in range(1, ROUNDS):
                checker.check(node, random.choice(keys))
                if number % 10 == 0:
                    node.put(own, str(number), durability=random.choice(["disk", "memory"]))
                    if value(node, own) != str(number).encode():
                        raise Stale(f"{own} is not what was just written")
        except Stale as stale:
            failures.append(stale)

    with near(one) as node:
        writers = [Thread(target=change, args=(daemon,)) for daemon in (one, *others)]
        readers = [Thread(target=read, args=(node, f"own{number}")) for number in range(3)]
        for thread in (*writers, *readers):
            thread.start()
        for thread in readers:
            thread.join()
        done.set()
        for thread in writers:
            thread.join()
        if failures:
            raise failures[0]
        assert node.near.hits > ROUNDS


def test_cached_reads_are_monotonic(daemons: Daemons) -> None:
    """Cached reads from several threads never go backwards under writes, deletes and expiries on any node."""
    one, *others = daemons.start("abc")
    play(one, others)


def test_checker_detects_missing_invalidations(daemons: Daemons) -> None:
    """The monotonic read check fails for a daemon that sends no invalidations."""
    one = daemons("a").start(prefix=patched(NO_INVALIDATIONS))
    with pytest.raises(Stale):
        play(one, [daemons("b").start("--seed", one.address)])


NO_INVALIDATIONS = """
from peernode.api.subscriptions import NotificationSink
NotificationSink.notify = lambda *_, **__: True
"""


def test_ephemeral_key_is_evicted_when_its_node_dies(daemons: Daemons) -> None:
    """An ephemeral key leaves the near cache when the node that owns it dies."""
    one, other, _ = daemons.start("abc")
    with near(one) as node, other.connect() as uncached:
        uncached.put("service", "here", while_alive=True, acks=2)
        assert [value(node, "service") for _ in range(3)] == [b"here"] * 3
        other.kill()
        wait_until(lambda: node.get("service") is None)


def test_a_key_expires_in_time(daemons: Daemons) -> None:
    """Each cached read returns the current remaining TTL, and the key expires on time."""
    with near(daemons("a").start()) as node:
        node.put("session", "s", ttl=3600)

        def is_counted_down_in_the_cache() -> bool:
            before_ms, hits = node.get("session").expires_in_ms, node.near.hits
            return any(
                node.get("session").expires_in_ms < before_ms and node.near.hits == hits + reads
                for reads in range(1, 10_000)
            )

        wait_until(is_counted_down_in_the_cache)
        node.put("session", "s", ttl=0.3)
        assert all(0 < item.expires_in_ms <= 300 for item in iter(lambda: node.get("session"), None))


def test_remaining_ttl_is_never_zero(daemons: Daemons) -> None:
    """A key in its last millisecond does not report a TTL of 0.

    0 means that the key lives as long as its node, so caches would keep it forever.
    """
    with daemons("a").start().connect() as node:
        for _ in range(200):
            node.put("k", "v", ttl=0.003, durability="memory")
            assert 0 not in [item.expires_in_ms for item in iter(lambda: node.get("k"), None)]


def test_creating_or_dropping_a_keyspace_invalidates_its_keys(daemons: Daemons) -> None:
    """Creating or dropping a keyspace invalidates the cached reads under its name."""
    one, other = daemons.start("ab")
    with near(one) as node, other.connect() as uncached:
        assert node.get("k", keyspace="plans") is node.get("k", keyspace="plans") is None
        made = uncached.create_keyspace("plans", "fww")
        uncached.put("k", "v", keyspace="plans")
        wait_until(lambda: node.get("k", keyspace="plans") == node.get("k", keyspace="plans") is not None)
        uncached.drop_keyspace("plans", made["id"])
        wait_until(lambda: node.get("k", keyspace="plans") is None)


def test_cache_goes_stale_while_the_daemon_is_paused(daemons: Daemons) -> None:
    """While the daemon is paused, cached values are served for at most 2 s.

    After that, reads time out, unless `near_old` allows stale values.
    """
    one, other = daemons.start("ab")
    with near(one) as node, near(one, old=True) as stale_ok, other.connect() as uncached:
        uncached.put("flag", "on", acks=1)
        assert value(node, "flag") == value(stale_ok, "flag") == b"on"
        one.process.send_signal(signal.SIGSTOP)  # type: ignore[union-attr]
        os.waitpid(one.pid, os.WUNTRACED)
        stale_from_s = time.monotonic() + 2
        node.timeout_s = 0.3
        try:
            uncached.put("flag", "off")
            with pytest.raises(TimedOut):
                while True:
                    must_fail = time.monotonic() > stale_from_s
                    assert value(node, "flag") == b"on"
                    assert not must_fail, "a cached value was served after it had become stale"
            wait_until(lambda: time.monotonic() > stale_from_s)
            assert [value(stale_ok, "flag") for _ in range(1000)] == [b"on"] * 1000
            assert stale_ok.near.old == 1000
            with pytest.raises(TimedOut):
                stale_ok.timeout_s = 0.1
                stale_ok.get("never read")
        finally:
            one.process.send_signal(signal.SIGCONT)  # type: ignore[union-attr]
        for client in (node, stale_ok):
            client.timeout_s = DEADLINE_S
            wait_until(lambda it=client: value(it, "flag") == b"off")


def test_cache_is_refreshed_after_a_daemon_restart(daemons: Daemons) -> None:
    """If the daemon pauses and then dies, reads fail unless `near_old` allows stale values.

    After its restart, keys are fetched again, because invalidations may have been missed.
    """
    one = daemons("a").start()
    with near(one) as node, near(one, old=True) as stale_ok:
        node.put("flag", "on")
        assert value(node, "flag") == value(stale_ok, "flag") == b"on"
        one.process.send_signal(signal.SIGSTOP)  # type: ignore[union-attr]
        node.timeout_s = 0.3
        with pytest.raises(TimedOut):
            while True:
                assert value(node, "flag") == b"on"
        assert value(stale_ok, "flag") == b"on"
        one.kill()
        with pytest.raises(NoDaemon):
            node.get("flag")
        assert [value(stale_ok, "flag") for _ in range(100)] == [b"on"] * 100
        one.start()
        with one.connect() as uncached:
            uncached.put("flag", "off")
        for client in (node, stale_ok):
            client.timeout_s = DEADLINE_S
            wait_until(lambda it=client: value(it, "flag") == b"off")


@pytest.mark.fast
def test_a_fork_has_a_cache_of_its_own(daemons: Daemons) -> None:
    """A forked child starts with an empty near cache, and its writes invalidate the parent's cache."""
    with near(daemons("a").start()) as node:
        node.put("k", "parent")
        assert value(node, "k") == value(node, "k") == b"parent"
        seen = in_child(
            lambda: node.near.hits,
            lambda: value(node, "k"),
            lambda: node.put("k", "child"),
            lambda: value(node, "k"),
        )
        assert (seen[0], seen[1], seen[3]) == (0, b"parent", b"child")
        wait_until(lambda: value(node, "k") == b"child")


def test_memory_is_bounded(daemons: Daemons) -> None:
    """The near cache and the daemon's tracking table are bounded, and first evict keys that were not reread."""
    one = daemons("a").start(prefix=patched(TRACKS_FEW_KEYS))
    with near(one) as node, one.connect() as uncached:
        for number in range(100):
            node.put(str(number), b"%d" % number + bytes(50_000))
        for number in range(100):
            assert (value(node, str(number)) or b"").rstrip(b"\0") == b"%d" % number
            assert (value(node, "0") or b"")[:1] == b"0"
            assert node.near.bytes <= NEAR_BYTES
        assert node.near.hits > 80
        uncached.put("0", "new")
        wait_until(lambda: value(node, "0") == b"new")


TRACKS_FEW_KEYS = """
from peernode.api.data import read_tracking
read_tracking.TRACKED_MAX = 10
"""


@pytest.mark.parametrize("key", ["", "\ud800", 7, bytearray(b"k")])
def test_unusual_keys_behave_as_without_a_cache(daemons: Daemons, key: str) -> None:
    """An invalid or unusual key gives the same error or result as without a near cache."""
    one = daemons("a").start()

    def result_of(node: Client) -> object:
        try:
            return node.get(key)
        except peernode.PeernodeError as error:
            return str(error)

    with near(one) as node, one.connect() as uncached:
        uncached.put("k", "v")
        assert result_of(node) == result_of(uncached)


def test_remote_client_receives_invalidations(
    daemons: Daemons, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A remote client receives near-cache invalidations over TLS."""
    one = daemons("a").start()
    ticket = daemons.command("invite", "--client", "--node", "a").stdout.strip().split()[-1]
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    with peernode.connect_sync(ticket=ticket, near=NEAR_BYTES) as node, one.connect() as uncached:
        uncached.put("flag", "on")
        assert value(node, "flag") == value(node, "flag") == b"on"
        assert node.near.hits == 1
        uncached.put("flag", "off")
        wait_until(lambda: value(node, "flag") == b"off")


@pytest.mark.anyio
async def test_async_client_caches_and_yields(daemons: Daemons, anyio_backend: str) -> None:
    """The async client's cached reads are monotonic, and a task that only reads still yields to other tasks."""
    one = daemons("a").start()
    async with peernode.connect(one.directory / "sock", near=NEAR_BYTES) as node:
        readers: list[list[int]] = [[], [], []]

        async def read(seen: list[int]) -> None:
            while 99 not in seen[-1:]:
                item = await node.get("n")
                seen.append(int(item.value) if item is not None else -1)

        async with anyio.create_task_group() as tasks:
            for seen in readers:  # one list per task, because tasks may resume in any order
                tasks.start_soon(read, seen)
            for number in range(100):
                await node.put("n", str(number), durability="memory" if number % 2 else "disk")
                item = await node.get("n")
                assert item is not None
                assert item.value == str(number).encode()
        assert readers == list(map(sorted, readers))
        assert node.near.hits > 100


@pytest.mark.anyio
async def test_async_cache_goes_stale_without_a_daemon(daemons: Daemons, anyio_backend: str) -> None:
    """Within 2 s of the daemon's death, async reads fail unless `near_old` allows stale values."""
    one = daemons("a").start()
    path = one.directory / "sock"
    async with (
        peernode.connect(path, near=NEAR_BYTES) as node,
        peernode.connect(path, near=NEAR_BYTES, near_old=True) as stale_ok,
    ):
        await node.put("k", "v")
        assert await node.get("k") == await stale_ok.get("k")
        one.kill()
        with pytest.raises(NoDaemon):
            while await node.get("k"):
                pass
        assert (await stale_ok.get("k")).value == b"v"  # type: ignore[union-attr]


def test_client_reads_its_own_consensus_writes(daemons: Daemons) -> None:
    """A consensus write invalidates the writer's near cache, even if it returns before it is durable locally."""
    one = daemons("a").start()
    with near(one) as node:
        node.create_keyspace("bank", "coordinated")
        for number in range(200):
            node.put("k", str(number), keyspace="bank")
            for _ in range(3):
                item = node.get("k", keyspace="bank")
                assert item is not None and item.value == str(number).encode()
