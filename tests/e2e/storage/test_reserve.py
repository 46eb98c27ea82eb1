"""A node whose disk is full can still delete and give its data away, and a move does not fill its target."""

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, environment
from ..harness.full_disk import enlarge
from ..harness.shard_deadlines import TOLERATES_STALLS
from ..redis.resp import RespClient
from ..redis.servers import free_port
from .small_disks import exhaust, fill_with_keys, start

__all__ = ["start"]


@contextmanager
def writing(daemon: Daemon, write: Callable[[Client], object]) -> Iterator[None]:
    """Repeat a write during the block, whether or not it succeeds."""
    done = threading.Event()

    def repeat(node: Client) -> None:
        while not done.wait(0.005):
            with suppress(PeernodeError):
                write(node)

    with daemon.connect() as node, ThreadPoolExecutor(1) as executor:
        writer = executor.submit(repeat, node)
        try:
            yield
        finally:
            done.set()
        writer.result()


def create_big(node: Client, keys: int, size: int, **placement: int) -> None:
    node.create_keyspace("big", **placement)
    node.put_many(((f"k{number}", os.urandom(size)) for number in range(keys)), keyspace="big")


def replicas_on(daemon: Daemon) -> tuple[int, int]:
    with daemon.connect() as node:
        status = node.status()
    return status["shard_replicas"], status["shard_keys"]


@pytest.mark.long
@pytest.mark.parametrize(("size", "policy"), [(1900, "lww"), (100_000, "lww"), (100_000, "manual")])
def test_deleting_makes_a_full_disk_writable_again(start, size: int, policy: str) -> None:
    """Deletes succeed on a disk that the node has filled, and their space takes new values without a restart."""
    with start("a", is_small=True).connect() as node:
        node.create_keyspace("data", policy=policy)
        keys = fill_with_keys(node, size, "data")
        wait_until(lambda: node.status()["store"] == "full")
        for key in keys[: 2_000_000 // size]:
            assert node.delete(key, keyspace="data")

        for number in range(400_000 // size):
            node.put(f"new{number}", os.urandom(size), keyspace="data")
        wait_until(lambda: node.status()["store"] == "ok" and node.health()["healthy"])
        assert node.get(keys[0], keyspace="data") is None
        assert node.get(keys[-1], keyspace="data") is not None


def test_only_removals_use_the_reserve(start) -> None:
    """On a disk that another program has filled, every kind of key can be deleted, and none can be added."""
    daemon = start("a", is_small=True)
    with daemon.connect() as node:
        node.create_keyspace("safe", policy="coordinated")
        node.create_keyspace("big", shards=1, replicas=1)
        keyspaces = ("default", "safe", "big")
        for keyspace in keyspaces:
            node.put("k", "v", keyspace=keyspace)
        node.incr("counter")
        exhaust(daemon)

        assert node.delete("counter")
        for keyspace in keyspaces:
            assert node.delete("k", keyspace=keyspace)
            with pytest.raises(PeernodeError):
                node.put("k", bytes(200_000), keyspace=keyspace)
            assert node.get("k", keyspace=keyspace) is None


def test_redis_clients_can_remove_data_from_a_full_disk(start) -> None:
    """Removals succeed, a transaction that also adds changes nothing, and writes resume as soon as there is space."""
    daemon = start("a", "--redis", f"127.0.0.1:{(port := free_port())}", is_small=True)
    with RespClient(port) as redis:
        redis.ask(*(("SET", f"k{number}", bytes(8000)) for number in range(1000)))
        redis.ask(("HSET", "hash", "one", 1, "two", 2), ("SADD", "set", "member"))
        exhaust(daemon)

        refused = redis.ask(("SET", "new", "v"), ("INCR", "n"), ("SMOVE", "set", "other", "member"))
        assert {reply[:8] for reply in refused} == {b"-MISCONF"}
        transaction = redis.ask(("MULTI",), ("DEL", "k0"), ("SET", "new", bytes(200_000)), ("EXEC",))
        assert b"MISCONF" in transaction[-1]
        assert redis("EXISTS", "k0", "set", "new") == b":2\r\n"
        assert redis("HDEL", "hash", "one") == redis("DEL", "k0") == b":1\r\n"
        assert redis("FLUSHDB") == b"+OK\r\n"
        assert redis.ask(("DBSIZE",), ("SET", "new", "v")) == [b":0\r\n", b"+OK\r\n"]


@pytest.mark.long
def test_deletes_on_another_member_free_a_full_one(start) -> None:
    """A member that lacks values for want of space still applies tombstones, and then catches up by itself."""
    a, b = start("a"), start("b", is_small=True)
    with a.connect() as on_a, b.connect() as on_b:
        keys = [f"k{number:03}" for number in range(180)]
        on_a.put_many((key, os.urandom(200_000)) for key in keys)
        wait_until(lambda: "disk is full" in str(on_b.health()["reasons"]))
        assert not on_b.sync_status()["in_sync"]

        assert b.terminate() == 0  # so that all tombstones arrive in one commit
        for key in keys[:100]:
            on_a.delete(key)
        digest = on_a.status()["digest"]

    with b.start(prefix=TOLERATES_STALLS).connect() as on_b:
        wait_until(lambda: on_b.sync_status()["in_sync"] and on_b.health()["healthy"], timeout_s=60)
        assert on_b.status()["digest"] == digest


@pytest.mark.long
def test_a_full_member_that_is_behind_serves_after_a_restart(start) -> None:
    """It needs only the keyspaces and users of the others. Deletes of keys that it never held take no reserve."""
    a, b = start("a"), start("b", is_small=True)
    with a.connect() as on_a:
        on_a.put("k", "v", keyspace="implicit", acks=1)
        exhaust(b)
        on_a.put_many((f"missed{number}", os.urandom(200_000)) for number in range(10))
        unseen = [f"{number:0500}" for number in range(500)]
        on_a.put_many((key, "v") for key in unseen)
        for key in unseen:
            on_a.delete(key)
        b.kill()
        b.start(prefix=TOLERATES_STALLS)

    with b.connect() as on_b:

        def deletes() -> bool:
            with suppress(PeernodeError):
                return on_b.delete("k", keyspace="implicit")
            return False

        wait_until(lambda: on_b.status()["links"] == 1)
        wait_until(deletes)
        assert wait_until(lambda: on_b.status()["markers"]) == 1


@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.parametrize("way", ["tags set weight=0", "leave"])
def test_a_full_member_can_be_drained(daemons: Daemons, start, way: str) -> None:
    """A full member hands off its shards, although it lacks others' writes, and clients keep trying to write."""
    a, b, c = start("a"), start("b"), start("c", is_small=True)
    with a.connect() as node:
        create_big(node, 60, 50_000, shards=3, replicas=2)
        wait_until(lambda: node.sync_status()["in_sync"])
        assert replicas_on(c)[0] == 2
        exhaust(c)
        if way == "leave":
            c.kill()
            c.start(prefix=TOLERATES_STALLS)
        node.put_many((f"missed{number}", os.urandom(200_000)) for number in range(40))

        with (
            writing(c, lambda it: it.put("k", "v")),
            writing(c, lambda it: it.incr("n")),
            writing(a, lambda it: it.put("k", "v")),
        ):
            result = daemons.command("--node", "c", *way.split(), timeout_s=120)
            assert result.returncode == 0, result.stderr
            wait_until(lambda: c.wait() == 0 if way == "leave" else replicas_on(c) == (0, 0), timeout_s=90)

        assert replicas_on(a) == replicas_on(b) == (3, 60)


@pytest.mark.long
@pytest.mark.timeout(180)
def test_a_move_waits_for_room_and_says_so(daemons: Daemons, start) -> None:
    """A shard that does not fit leaves its target writable. `leave` names the target, and can be cancelled."""
    a = start("a")
    with a.connect() as on_a:
        create_big(on_a, 200, 200_000, shards=1, replicas=1)
        b = start("b", is_small=True)
        with b.connect() as on_b:
            on_a.call("cluster.leave")
            beats = count()

            def is_waiting() -> bool:
                on_b.put("beat", str(next(beats)))
                return "room on the disk of b" in str(on_a.status()["leave_waits_for"])

            wait_until(is_waiting, timeout_s=60)
            assert "b has no room on its disk for shard 0" in str(on_a.health()["reasons"])
            wait_until(lambda: on_b.status()["used_bytes"] < 1 << 20, timeout_s=60)
            on_b.put_many((f"k{number}", bytes(200_000)) for number in range(20))

            assert daemons.command("--node", "a", "leave", "--cancel").returncode == 0
            wait_until(lambda: on_a.health()["healthy"] and on_a.status()["state"] == "alive")

            on_a.call("cluster.leave")
            enlarge(b.directory, 256)
            assert a.wait(90) == 0
            assert replicas_on(b) == (1, 200)


@pytest.mark.long
@pytest.mark.timeout(180)
def test_the_plan_avoids_a_member_without_room(daemons: Daemons, start) -> None:
    """Shards that do not fit on one successor go to another, and `leave` ends by itself."""
    a = start("a")
    with a.connect() as node:
        create_big(node, 300, 200_000, shards=2, replicas=1)
    b, c = start("b", is_small=True), start("c")

    assert daemons.command("leave", "--node", "a", timeout_s=150).returncode == 0

    assert (replicas_on(b), replicas_on(c)) == ((0, 0), (2, 300))
    with b.connect() as node:
        node.put("k", bytes(200_000))


@pytest.mark.long
@pytest.mark.timeout(180)
def test_leave_names_the_stopped_member_that_it_waits_for(daemons: Daemons, start) -> None:
    """The command says which member its handoff needs, and ends when that member is back."""
    a, b, _ = start("a"), start("b"), start("c")
    with a.connect() as node:
        create_big(node, 10, 10, shards=3, replicas=2)
        wait_until(lambda: node.sync_status()["in_sync"])
        assert b.terminate() == 0
    command = [sys.executable, "-P", "-m", "peernode", "leave", "--node", "a"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment(daemons.home)) as leave:
        try:
            assert any("b, which is unreachable" in line for line in leave.stderr)
            b.start(prefix=TOLERATES_STALLS)
            assert leave.wait(90) == 0
        finally:
            leave.kill()
