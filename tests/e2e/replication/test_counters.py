"""Replicated counters: the sum includes every increment, across partitions and restarts."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from peernode import Change, Changes, Conflict, PeernodeError
from peernode.client import Client

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut, daemons_in


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """Nodes a and b, which can be partitioned."""
    with daemons_in(tmp_path) as made:
        made.start("ab", may_be_cut=True)
        yield made


def increment(node: Client, key: str, times: int) -> None:
    node._channels.call_channel().call_many([("kv.incr", {"key": key})] * times)


def counter_value(node: Client, key: str) -> int:
    item = node.get(key)
    return int(item.value) if item is not None else 0


def test_increments_on_both_sides_of_partition_are_summed(daemons: Daemons) -> None:
    """After a partition heals, both nodes have the sum, for a new counter and one with an initial value."""
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        one.put("stock", "100", acks=1)
        cut(a, b)
        cut(b, a)
        for key in ("visits", "stock"):
            increment(one, key, 1000)
            increment(other, key, 1000)
        assert (counter_value(one, "visits"), counter_value(other, "stock")) == (1000, 1100)
        cut(a)
        cut(b)
        for node in (one, other):
            wait_until(lambda: (counter_value(node, "visits"), counter_value(node, "stock")) == (2000, 2100))  # noqa: B023
        assert {item.key: item.value for item in one.scan()} == {b"visits": b"2000", b"stock": b"2100"}
        assert (one.incr("stock", -100), one.status()["keys"]) == (2000, 2)


def test_a_reset_undoes_only_what_it_had_seen(daemons: Daemons) -> None:
    """A set or delete during a partition keeps concurrent increments. A TTL from one side is kept too."""
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        for key in ("reset", "deleted"):
            one.incr(key, 1000)
        wait_until(lambda: counter_value(other, "deleted") == 1000)
        cut(a, b)
        cut(b, a)
        for node in (one, other):
            node.put("both", "0")
        one.put("stock", "100")
        one.put("reset", "0")
        for key in ("both", "stock", "reset"):
            one.incr(key, 7)
        one.incr("limit", 7, ttl=600)
        for key in ("both", "stock", "reset", "deleted", "limit"):
            other.incr(key, 5)
        one.delete("deleted")
        cut(a)
        cut(b)
        expected = {b"both": b"12", b"stock": b"112", b"reset": b"12", b"deleted": b"5", b"limit": b"12"}
        for node in (one, other):
            wait_until(lambda it=node: {item.key: item.value for item in it.scan()} == expected)
            assert node.get("limit").expires_in_ms is not None


def test_first_increment_sets_the_ttl(daemons: Daemons) -> None:
    """Later increments with another TTL do not change a counter's expiry time."""
    outputs = [
        daemons.command("kv", "incr", "limit", "--ttl", ttl, "--node", "a").stdout for ttl in ("10m", "1h")
    ]
    with daemons.all[0].connect() as node:
        assert (outputs, 60_000 < node.get("limit").expires_in_ms <= 600_000) == (["1\n", "2\n"], True)


def test_each_increment_changes_the_version(daemons: Daemons) -> None:
    """`if_version` fails after an increment, so a conditional set cannot undo unseen increments."""
    with daemons.all[0].connect() as node:
        node.incr("visits")
        read = node.get("visits")
        node.incr("visits")
        with pytest.raises(Conflict):
            node.put("visits", "0", if_version=read.version)
        written = node.put("visits", "0", if_version=node.get("visits").version)
        assert (node.get("visits").version, node.incr("visits")) == (written, 1)


def test_restored_data_dir_loses_no_increments(daemons: Daemons, tmp_path: Path) -> None:
    """A node restored from an old copy gets its later increments back from its peer, and adds to them."""
    a, b = daemons.all
    with b.connect() as other:
        increment(other, "visits", 10)
    b.terminate()
    shutil.copytree(b.directory, tmp_path / "copy")
    b.start()
    with a.connect() as one, b.connect() as other:
        increment(other, "visits", 100)
        wait_until(lambda: counter_value(one, "visits") == 110)
        b.kill()
        shutil.rmtree(b.directory)
        (tmp_path / "copy").rename(b.directory)
        b.start()
        with b.connect() as again:
            increment(again, "visits", 1000)
            wait_until(lambda: counter_value(one, "visits") == counter_value(again, "visits") == 1110)


@pytest.mark.fast
def test_counter_behaves_like_an_ordinary_key(daemons: Daemons, tmp_path: Path) -> None:
    """A counter's keyspace is listed by name, and backups and watchers get the counter's value."""
    with daemons.all[0].connect() as node:
        with node.watch(keyspace="stats", changes_only=True) as changes:
            node.incr("visits", 7, keyspace="stats")
            assert wait_until(lambda: changes.hear(1)).value == b"7"
        assert [it["name"] for it in node.keyspaces()] == ["stats"]
        file = tmp_path / "all.jsonl"
        assert daemons.command("backup", str(file), "--node", "a").returncode == 0
        assert '"key": "visits", "value": "7"' in file.read_text()


def test_counter_with_corrupt_row_is_an_error(daemons: Daemons) -> None:
    """A counter with a corrupt row can be neither read nor incremented. Other keys are unaffected."""
    a, b = daemons.all
    b.terminate()
    with a.connect() as node:
        node.incr("k", 5)
        node.put("other", "well")
    a.terminate()
    with closing(sqlite3.connect(a.directory / "store.sqlite")) as database, database:
        changed = database.execute("UPDATE entry SET value = x'39' WHERE keyspace = ?", ((1 << 63) - 1,))
        assert changed.rowcount == 1
    a.start()
    with a.connect() as node:
        for operation in (node.get, node.incr):
            with pytest.raises(PeernodeError, match="damaged"):
                operation("k")
        damaged: list[bytes] = []
        assert [item.key for item in node.scan(damaged=damaged)] == [b"other"]
        assert damaged == [b"k"]


def test_set_and_delete_reset_a_counter(daemons: Daemons) -> None:
    """A set or a delete resets a counter, and incrementing a value that is not an integer fails."""
    with daemons.all[0].connect() as node:
        assert [node.incr("k"), node.incr("k", 5)] == [1, 6]
        node.put("k", "40")
        assert [node.incr("k", 2), counter_value(node, "k")] == [42, 42]
        node.delete("k")
        assert node.incr("k") == 1
        node.put("text", "hello")
        with pytest.raises(PeernodeError, match="not an integer"):
            node.incr("text")
        assert daemons.command("kv", "incr", "k", "-3", "--node", "a").stdout == "-2\n"


def test_watcher_receives_each_sum(daemons: Daemons) -> None:
    """A watcher gets the new sum after an increment on any node, even after resuming on another node."""
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        with one.watch("v") as changes:
            for total, node in enumerate((one, other, one), start=1):
                node.incr("visits")
                last = wait_for_change(changes, b"%d" % total)
        one.incr("visits", 7)
        with other.watch("v", resume=last.token) as changes:
            wait_for_change(changes, b"10")


def wait_for_change(changes: Changes, value: bytes) -> Change:
    """Return the next change with `value`, skipping others, because a sum may be delivered twice."""
    return wait_until(lambda: next((it for it in [changes.hear(1)] if it and it.value == value), None))
