"""Tests that the daemon's cached read responses always equal freshly computed ones."""

from random import Random
from threading import Event, Thread
from typing import Any

import pytest

from peernode.client import Client, NotFound

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.patched_daemon import patched

KEYS = [f"k{number}".encode() for number in range(5)]


class Stale(AssertionError):
    """A cached response differs from a freshly computed one."""


def write(node: Client, random: Random) -> None:
    key = random.choice(KEYS)
    match random.randrange(6):
        case 0:
            node.delete(key)
        case 1:
            node.put(key, b"%d" % random.randrange(100), ttl=0.05)
        case 2:
            node.put(key, b"%d" % random.randrange(100), durability="memory")
        case 3:
            node.put(key, b"7")
            node.incr(key)
        case _:
            node.put(key, b"%d" % random.randrange(100))


def check(node: Client, rounds: int) -> None:
    """Compare a cached read of each key with uncached reads just before and after it.

    The three requests are sent together, so only an expiry can come between them.
    """
    channel = node._channels.call_channel()
    for number in range(rounds):
        key = KEYS[number % len(KEYS)]
        uncached = ("kv.mget", {"keys": [key]})
        for _ in range(2):
            before, cached, after = map(
                read, channel.call_many([uncached, ("kv.get", {"key": key}), uncached])
            )
            if cached not in (before, after):
                raise Stale(f"{key!r}: {cached}, not {before} or {after}")


def read(answer: Any) -> tuple[bytes | None, str | None]:
    """Return the value and version from a `kv.get` or `kv.mget` response."""
    if isinstance(answer, NotFound):
        return None, None
    item = answer["items"][0] if "items" in answer else answer
    return item.get("value"), item.get("version")


def play(one: Daemon, other: Daemon) -> None:
    """Write to both nodes while checking the cached responses of the first."""
    done, written = Event(), {one: 0, other: 0}

    def work(daemon: Daemon, seed: int) -> None:
        random = Random(seed)
        with daemon.connect() as node:
            while not done.is_set():
                write(node, random)
                written[daemon] += 1

    writers = [Thread(target=work, args=it) for it in ((one, 1), (other, 2))]
    for writer in writers:
        writer.start()
    try:
        with one.connect() as node:
            check(node, 300)
            # On a slow disk, all checks so far may have preceded the first write.
            enough = min(written.values()) + 30
            wait_until(lambda: check(node, len(KEYS)) or min(written.values()) >= enough, what="the writes")
    finally:
        done.set()
        for writer in writers:
            writer.join()


def test_cached_responses_are_never_stale(daemons: Daemons) -> None:
    """Cached responses stay current under local and remote writes, TTLs, and a rename of the writing node."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    play(a, b)
    with a.connect() as node, b.connect() as other:
        version = other.put("k0", "v", acks=1)
        assert [node.get("k0")[2:5:2] for _ in range(2)] == [(version, "b")] * 2  # type: ignore[index]
        b.terminate()
        b.start("--name", "renamed", "--data-dir", str(b.directory))
        wait_until(lambda: node.get("k0").origin == "renamed")  # type: ignore[union-attr]


def test_checker_detects_stale_responses(daemons: Daemons) -> None:
    """The staleness check fails for a daemon that never invalidates its response cache."""
    a = daemons("a").start(prefix=patched(NEVER_INVALIDATES))
    b = daemons("b").start("--seed", a.address)
    with pytest.raises(Stale):
        play(a, b)


def test_text_keys_are_served_from_the_cache(daemons: Daemons) -> None:
    """A daemon that never invalidates its cache returns the old value for a key, whether it is text or bytes."""
    with daemons("a").start(prefix=patched(NEVER_INVALIDATES)).connect() as node:
        node.put("é", b"old")
        cached = node.get("é")
        node.put("é", b"new")
        assert node.get("é") == node.get("é".encode()) == cached


def test_cached_keyspace_names_are_bounded(daemons: Daemons) -> None:
    """The response cache stores a bounded number of keyspace names, however many spellings a client uses."""
    with daemons("a").start(prefix=patched(COUNTS_NAMES)).connect() as node:
        node.put("k", b"v", keyspace="app")
        for blanks in range(20):
            assert node.get("k", keyspace="app" + " " * blanks).value == b"v"  # type: ignore[union-attr]


NEVER_INVALIDATES = """
from peernode.frontends.response_cache import ResponseCache
ResponseCache._invalidate = lambda self, stages: None
"""

COUNTS_NAMES = """
from peernode.frontends import response_cache
response_cache.KEYSPACES_MAX = 4
keep = response_cache.ResponseCache.put
def keep_few(self, *entry):
    keep(self, *entry)
    assert 0 < len(self._keyspace_ids) <= 4
response_cache.ResponseCache.put = keep_few
"""
