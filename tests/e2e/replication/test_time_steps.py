"""No clock changes a value, and a TTL keeps its length when cluster time steps, on real daemons."""

import shutil
import time
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.clock_checks import DAY_S, HOUR_S, await_clocks, await_right_time, contents
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf
from ..harness.wrong_clock import Clock
from ..redis.resp import RespClient
from ..redis.servers import free_port

YEAR_S = 365 * DAY_S


def await_time(node: Daemon, ahead_s: float) -> None:
    """Wait until a node stamps a new key with a time that is so far ahead."""

    def has_stepped() -> bool:
        with node.connect() as client:
            client.put(key := f"probe/{time.time_ns()}", "")
            return abs(client.get(key).modified_ms / 1000 - time.time() - ahead_s) < 600

    wait_until(has_stepped)


def value(node: Daemon, key: str) -> bytes | None:
    return (wait_until(lambda: contents(node)).get(key.encode()) or [None])[0]


def has_an_hour(node: Daemon, key: str, **options: str) -> bool:
    with node.connect() as client:
        item = client.get(key, **options)
    return item is not None and 3_000_000 < item.expires_in_ms <= 3_602_000


def test_sessions_outlast_the_time_service(daemons: Daemons, tmp_path: Path) -> None:
    """A machine boots stale. TTLs of all types keep their length when its clock is set, and dates stay."""
    clock, port = Clock(tmp_path, "a", -DAY_S), free_port()
    node = daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=clock.prefix)
    assert daemons.command("keyspace", "create", "big", "--shards", "2", "--replicas", "1").returncode == 0
    date = int(time.time()) + DAY_S
    with node.connect() as client, RespClient(port) as redis:
        client.put("session", "v", ttl=HOUR_S)
        client.put("session", "v", ttl=HOUR_S, keyspace="big")
        redis.ask(
            ("HSET", "cart", "f", "v"),
            ("EXPIRE", "cart", HOUR_S),
            ("INCR", "hits"),
            ("EXPIRE", "hits", HOUR_S),
        )
        redis("SET", "dated", "v", "EXAT", date)
        clock.synchronize()
        await_time(node, 0)
        assert has_an_hour(node, "session") and has_an_hour(node, "session", keyspace="big")
        assert all(3000 < int(redis("TTL", key)[1:]) <= HOUR_S + 2 for key in ("cart", "hits"))
        assert redis("EXPIRETIME", "dated") == b":%d\r\n" % date


def test_fast_member_ends_no_session_and_frees_no_lock(daemons: Daemons, tmp_path: Path) -> None:
    """A second member joins with a clock that is a day fast, and is corrected later."""
    ports, clock = (free_port(), free_port()), Clock(tmp_path, "b", DAY_S)
    right = daemons("a").start("--redis", f"127.0.0.1:{ports[0]}", prefix=Clock(tmp_path, "a", 0).prefix)
    with right.connect() as client, RespClient(ports[0]) as redis:
        client.put("session", "v", ttl=HOUR_S)
        assert redis("SET", "lock", "mine", "NX", "PX", 1000 * HOUR_S) == b"+OK\r\n"
    options = ("--seed", right.address, "--redis", f"127.0.0.1:{ports[1]}")
    fast = daemons("b").start(*options, prefix=clock.short_hold_prefix)
    for ahead_s in (DAY_S, 0):
        if not ahead_s:
            clock.synchronize()
        await_time(right, ahead_s)
        for port in ports:
            with RespClient(port) as redis:
                assert redis("SET", "lock", "theirs", "NX", "PX", 1000) == b"$-1\r\n"
        wait_until(lambda: all(has_an_hour(node, "session") for node in (right, fast)))


def test_restored_member_undoes_no_overwrite(daemons: Daemons, tmp_path: Path) -> None:
    """The overwrite was made while all clocks were fast, after the backup of its author."""
    clocks = {daemons(name): Clock(tmp_path, name, 0) for name in "abc"}
    author, *others = nodes = list(clocks)
    for node in nodes:
        node.start(*(() if node is author else ("--seed", author.address)), prefix=clocks[node].prefix)
    await_clocks(*nodes)

    def restart(ahead_s: float, stopped=lambda: None) -> None:
        for node in nodes:
            node.terminate()
        stopped()
        for node in nodes:
            clocks[node].synchronize(ahead_s)
            node.launch(listen=node.address, prefix=clocks[node].prefix)
        for node in nodes:
            node.await_ready()
        await_clocks(*nodes)

    def put(key: str, text: str) -> None:
        with author.connect() as client:
            client.put(key, text, acks=2)

    def restore() -> None:
        shutil.rmtree(author.directory)
        (tmp_path / "backup").rename(author.directory)

    put("k", "old")
    restart(HOUR_S)
    put("early", "v")
    restart(HOUR_S, lambda: shutil.copytree(author.directory, tmp_path / "backup"))
    put("k", "new")
    restart(0, restore)
    for node in nodes:
        await_time(node, 0)
    wait_until(lambda: {value(node, "k") for node in nodes} == {b"new"})
    with others[0].connect() as client:
        client.put("k", "newest", acks=2)
    assert {value(node, "k") for node in nodes} == {b"newest"}


@pytest.mark.parametrize("is_leaf", [False, True])
def test_new_node_replaces_a_value_from_a_wrong_year(daemons: Daemons, tmp_path: Path, is_leaf: bool) -> None:
    """No other clock confirms the correction, so the value keeps its timestamp. No other key gets that year."""
    clock = Clock(tmp_path, "a", YEAR_S)
    hub = daemons("a").start(prefix=clock.short_hold_prefix)
    with hub.connect() as client:
        client.put("k", "old")
    clock.set(0)
    await_time(hub, 0)
    await_right_time(hub)
    new = (
        add_leaf(daemons, hub, "b", "write default") if is_leaf else daemons("b").start("--seed", hub.address)
    )
    wait_until(lambda: value(new, "k") == b"old")
    with new.connect() as client:
        client.put("k", "new")
        client.put("other", "v")
    wait_until(lambda: (value(hub, "k"), value(hub, "other")) == (b"new", b"v"))
    with hub.connect() as client:
        assert client.get("other").modified_ms < 1000 * (time.time() + DAY_S) < client.get("k").modified_ms
