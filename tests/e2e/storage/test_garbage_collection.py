"""Tombstone garbage collection on real daemons with a retention of seconds, and nodes that return after longer."""

import json
import os
import signal
from collections import deque
from pathlib import Path

import pytest

from peernode.client import Client
from peernode.limits import VACUUM_FREE_BYTES_MIN

from ...soak.store_growth import run_load, tombstone_gc_prefix
from ...waiting import wait_until
from ..harness.clusters import value
from ..harness.daemons import Daemons, cut
from ..harness.journal import await_applied
from ..harness.ordering import await_later_time
from ..harness.patched_daemon import patched
from ..redis.resp import RespClient
from ..redis.servers import free_port

TOMBSTONES_KEPT, AGE_S = 10, 2.0
LOSE_DELETES = """
from peernode.protocol.replica.replica import Replica
def merge_batch(self, turn, author, batch, merge=Replica.merge_batch):
    is_lost = any(it.value is None and it.key in (b"leaves", b"idle", b"setting") for it in batch.rows)
    return not is_lost and merge(self, turn, author, batch)
Replica.merge_batch = merge_batch
"""
"""Discards the batches of three deletes. After a short partition, TCP or gossip could still deliver them."""


def churn(node: Client, name: str) -> None:
    """Expire and delete more keys than the node retains tombstones for, and wait for the purge."""
    node.put_many(((f"{name}/{number}", "v") for number in range(5 * TOMBSTONES_KEPT)), ttl=0.05)
    node.put_many((f"{name}/more/{number}", "v") for number in range(2 * TOMBSTONES_KEPT))
    for number in range(2 * TOMBSTONES_KEPT):
        node.delete(f"{name}/more/{number}")
    wait_until(
        lambda: node.status()["markers"] in range(TOMBSTONES_KEPT + 1), what="the tombstones to be purged"
    )


@pytest.mark.long
@pytest.mark.parametrize("kind", ["away", "limits"])
def test_tombstones_stay_bounded_under_churn(daemons: Daemons, kind: str) -> None:
    """Churning 800 keys leaves a bounded number of tombstones.

    No login session is lost or resurrected, and a third node can join.
    """
    stats = run_load(daemons, kind, seconds=8, kept=TOMBSTONES_KEPT, age_s=1, ttl_s=2, tombstones_max=399)
    assert stats["rolls"] >= 1


def test_active_site_reconciles_after_partition_beyond_gc_horizon(daemons: Daemons) -> None:
    """After a long partition, new keys survive, deleted keys stay deleted, and resurrections are listed."""
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
        daemon.start(
            *(("--seed", a.address) if daemon is b else ()),
            prefix=tombstone_gc_prefix(TOMBSTONES_KEPT, AGE_S, LOSE_DELETES),
        )
    daemons.await_links()
    with a.connect() as centre, b.connect() as site:
        for key in ("stays", "leaves", "idle", "setting"):
            centre.put(key, "old", ttl=3600, acks=1)
        churn(centre, "before")
        with centre.watch() as changes:
            token = next(iter(changes)).token
        cut(a, b)
        cut(b, a)
        site.put("logs in", "there", ttl=3600)
        site.put("setting", "written there")
        await_later_time(centre, than=site)
        for key in ("leaves", "idle", "setting"):
            centre.delete(key)
        churn(centre, "centre")
        churn(site, "site")
        assert all(site.touch(key, 3600) for key in ("stays", "leaves", "logs in"))
        cut(a)
        cut(b)
        expected = {b"stays": b"old", b"logs in": b"there", b"setting": b"written there"}
        for node in (centre, site):
            wait_until(lambda it=node: {item.key: item.value for item in it.scan()} == expected)
        wait_until(lambda: centre.status()["rolls"] and site.status()["rolls"])
        assert centre.status()["written_anew"] == 2
        with centre.watch(resume=token) as changes:
            assert next(iter(changes)).type == "resync"
        (conflict,) = json.loads(
            daemons.command("kv", "conflicts", "setting", "--node", "a", "--json").stdout
        )["items"]
        assert [(it["origin"], "came_back" in it) for it in conflict["siblings"]] == [
            ("b", True),
            ("a", False),
        ]
        assert "came back" in daemons.command("kv", "conflicts", "--node", "a").stdout


def test_key_removed_without_a_tombstone_leaves_the_response_cache(daemons: Daemons) -> None:
    """A node that missed a delete whose tombstone was purged stops serving its cached response for the key."""
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
        daemon.start(
            *(("--seed", a.address) if daemon is b else ()),
            prefix=tombstone_gc_prefix(TOMBSTONES_KEPT, AGE_S, LOSE_DELETES),
        )
    daemons.await_links()
    with a.connect() as centre, b.connect() as site:
        for key in ("stays", "leaves"):
            centre.put(key, "old", acks=1)
        churn(centre, "before")
        assert value(site, "leaves") == b"old"
        cut(a, b)
        cut(b, a)
        centre.delete("leaves")
        churn(centre, "centre")
        cut(a)
        cut(b)
        wait_until(lambda: [item.key for item in site.scan()] == [b"stays"])
        assert (value(site, "stays"), value(site, "leaves")) == (b"old", None)


def test_mostly_empty_database_is_compacted_at_startup(daemons: Daemons) -> None:
    """Compaction at startup shrinks the database file, which keeps its keys and accepts writes."""
    a = daemons("a").start()
    keys = [f"large/{number}" for number in range(VACUUM_FREE_BYTES_MIN // 200_000 + 20)]
    with a.connect() as node:
        node.put_many([("stays", b"v"), *((key, bytes(200_000)) for key in keys)])
        await_applied(a)
        for key in keys:
            node.delete(key)
    a.kill()
    with a.start().connect() as node:
        node.put("more", "v")
        assert (value(node, "stays"), node.health()["reasons"]) == (b"v", [])
    assert (a.directory / "store.sqlite").stat().st_size < 1 << 20
    assert "compacting " in a.log.read_text()


@pytest.mark.long
def test_closed_client_connections_do_not_leak_memory(daemons: Daemons, tmp_path: Path) -> None:
    """Closed Redis sessions are freed, although they are in reference cycles that need Python's GC."""
    count_file, port, clients = tmp_path / "sessions", free_port(), 2000
    counting = (
        "import gc, pathlib, signal\nfrom peernode.frontends.redis.session import RedisSession\n"
        "count = lambda: sum(type(it) is RedisSession for it in gc.get_objects())\n"
        f"signal.signal(signal.SIGUSR2, lambda *_: pathlib.Path({str(count_file)!r}).write_text(str(count())))\n"
    )
    daemon = daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=patched(counting))
    open_clients: deque[RespClient] = deque()
    for _ in range(clients):
        open_clients.append(RespClient(port))
        assert open_clients[-1].ask(("SET", "k", "v")) == [b"+OK\r\n"]
        if len(open_clients) > 40:
            open_clients.popleft().close()
    os.kill(daemon.pid, signal.SIGUSR2)
    wait_until(lambda: count_file.exists() and count_file.read_text())
    for client in open_clients:
        client.close()

    assert 40 <= int(count_file.read_text()) < clients / 2
