"""`sql keep DIR -k 'PREFIX*' --receive-only` on a real daemon."""

import json
import shutil
import sqlite3
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from peernode.bridge_reports import copy_problem
from peernode.bridges.cluster_clock import ClusterClock
from peernode.bridges.main_loop import read_reports
from peernode.bridges.sql_keep.backups import prepare_restore
from peernode.bridges.sql_keep.copies.collector import collected_copy, limits
from peernode.bridges.sql_keep.copies.collector.collected_copy import CollectedCopy, Collection, Lane, Source
from peernode.bridges.sql_keep.copies.collector.workers import Workers
from peernode.bridges.sql_keep.shared.page_store import PageStore

from ...waiting import wait_until
from .collected_tills import chain
from .failover_pairs import TABLE, wait_for_values
from .keep import rows, write
from .running import TIMEOUT_S, wait_for_value

__all__ = ["chain"]


def test_a_collector_keeps_the_promises_of_a_single_copy(chain, bridges):
    """Copies follow, are read-only, are repaired, can be verified and recovered, and are writable after a stop."""
    chain.send("one")
    collector = chain.collect()
    wait_for_values(chain.copy("one"), "first")
    chain.send("one.db-wal")
    chain.sell("one", "second")
    wait_for_values(chain.copy("one"), "first", "second")
    chain.await_current(**{"one": True, "one.db-wal": True})
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write(chain.copy("one"), "DELETE FROM t")
    listed = json.loads(bridges.command("sql", "status", "--json").stdout)["keep"]
    (status,) = (it for it in listed if it["file"] == str(chain.copy("one")))
    assert (status["keyspace"], status["current"], status["equal"]) == (f"{chain.prefix}one", True, True)
    assert "2 of 2 collected copies are current" in bridges.command("sql", "status").stderr
    assert bridges.command("sql", "verify", chain.copy("one")).returncode == 0
    earlier = bridges.directory / "earlier.db"
    first_ms = json.loads(bridges.command("sql", "history", chain.copy("one"), "--json").stdout)[0]["from_ms"]
    bridges.command("sql", "recover", chain.copy("one"), "--before", first_ms + 1, "--to", earlier)
    assert rows(earlier, "SELECT * FROM t") == [("first",)]
    for rival in (chain.collect(), chain.start(chain.copy("one"), "one", "--receive-only")):
        assert rival.process.wait(TIMEOUT_S) != 0 and "already replicating" in rival.output
    write(junk := bridges.directory / "junk.db", "CREATE TABLE t (a)")
    shutil.copy(junk, chain.copy("one"))
    collector.wait_for_output("was overwritten or damaged")
    wait_for_values(chain.copy("one"), "first", "second")
    assert collector.stop() == 0
    write(chain.copy("one"), "DELETE FROM t")


@pytest.mark.long
def test_bad_tills_are_named_and_delay_no_other(chain, bridges):
    """Beside locked, foreign, damaged, forged and misnamed tills, a good one arrives, also after a restart."""
    senders = {name: chain.send(name) for name in ("good", "locked", "foreign", "gap", "wrong")}
    write(chain.copy("foreign"), "CREATE TABLE mine (a)")
    collector = chain.collect()
    for name in ("good", "locked", "gap", "wrong"):
        wait_for_values(chain.copy(name), "first")
    chain.copy("link").symlink_to("good.db")
    refused = ("a/b", "../out", "", "ü" * 101)
    chain.create("link", "junk", *refused)
    chain.create("policy", policy="manual")
    for name, skipping in (("gap", 1), ("wrong", 0)):
        chain.sell(name, "second")
        wait_for_values(chain.copy(name), "first", "second")
        senders[name].kill()
        chain.forge(name, skipping=skipping)
    with chain.connect() as node:
        node.put_many({f"image/{it}": "junk" for it in range(200)}, keyspace=f"{chain.prefix}junk")
    with closing(sqlite3.connect(chain.copy("locked"), isolation_level=None)) as reader:
        reader.executescript("BEGIN; SELECT * FROM t")
        for name in ("locked", "good"):
            chain.sell(name, "second")
            wait_for_values(chain.copy(name), "first", "second")
    expected = {"foreign": "--discard", "link": "is the copy of", "gap": "missing or damaged"}
    expected |= {"wrong": "do not match"} | dict.fromkeys(("policy", *refused), "not collected")
    for name, text in expected.items():
        chain.await_problem(name, text)
    chain.await_current(good=True, locked=True, junk=False, **dict.fromkeys(expected, False))
    wait_until(lambda: f"{chain.prefix}wrong" in bridges.command("health").stdout, TIMEOUT_S, "health")

    def stored_problems():
        with chain.connect() as node:
            (report,) = (it for it in read_reports(node, "keep") if it["keyspace"] == f"{chain.prefix}*")
        return {name: copy_problem(report, chain.prefix + name) for name in ("good", *expected)}

    wait_for_value(lambda: {name for name, text in stored_problems().items() if text}, {*expected})
    assert "do not match" in stored_problems()["wrong"]
    assert rows(chain.copy("foreign"), "SELECT * FROM mine") == []
    assert not (bridges.directory / "out.db-peernode.lock").exists()
    assert rows(chain.copy("wrong"), "SELECT a FROM t") == [("first",), ("second",)]
    bridges.cluster.kill(["n1"])
    bridges.cluster.restart(["n1"])
    chain.sell("good", "third")
    wait_for_values(chain.copy("good"), "first", "second", "third")
    assert collector.stop() == 0
    chain.copy("link").unlink()
    chain.collect("--discard")
    wait_for_values(chain.copy("foreign"), "first")
    assert [rows(it, "SELECT * FROM mine") for it in chain.directory.glob("foreign.db.lost-*")] == [[]]


@pytest.mark.long
def test_keyspaces_come_and_go(chain):
    """A dropped keyspace leaves a writable file, and its name can be used again, also with failover and a restore."""
    sender = chain.send("shop")
    collector = chain.collect()
    chain.await_current(shop=True)
    assert sender.stop() == 0
    with chain.connect() as node:
        node.drop_keyspace(name := f"{chain.prefix}shop", node.keyspace(name)["id"])
        for item in list(node.scan(keyspace=name)):
            node.delete(item.key, keyspace=name)
    collector.wait_for_output("was dropped")
    wait_until(lambda: chain.copy("shop").read_bytes()[18] == 2, TIMEOUT_S, "a writable file")
    write(chain.till("new"), f"{TABLE}; INSERT INTO t VALUES ('new')")
    chain.create("shop", policy="coordinated")
    writer = chain.start(chain.till("new"), "shop")
    wait_for_values(chain.copy("shop"), "first", "new")
    chain.sell("new", "later")
    wait_for_values(chain.copy("shop"), "first", "new", "later")
    assert writer.stop() == 0
    with chain.connect() as node:
        assert "is in use" in prepare_restore(node, name, PageStore(node, name).head(), overwrite=True)


@pytest.mark.long
def test_many_keyspaces_share_connections_and_pages_of_the_status(chain):
    """All keyspaces are listed beyond one reply, and those beyond the limit of open files say what to raise."""
    names = [f"{'n' * 100}{it:04}" for it in range(700)]
    chain.create(*names)
    chain.send("a")
    wait_until(lambda: chain.bridges.all[-1].output, TIMEOUT_S, "the sender")
    chain.collect(prefix=("prlimit", "--nofile=256:3728"))
    chain.await_problem(names[-1], "the limit of open files is 3728")
    statuses = chain.statuses()
    assert sorted(statuses) == ["a", *names]
    assert sum(not it["problems"] for it in statuses.values()) == 300
    wait_for_values(chain.copy("a"), "first")


def test_a_star_is_a_pattern_only_for_a_directory(chain, bridges):
    """A keyspace that has a star in its name is still kept in one file, and a directory needs a pattern."""
    chain.send("*")
    chain.start(copy := chain.copy("star"), "*", "--receive-only")
    wait_for_values(copy, "first")
    for options in (("-k", "till", "--receive-only"), ("-k", "till/*"), ("-k", "till/*", "--send-only")):
        refused = bridges.command("sql", "keep", chain.directory, *options)
        assert refused.returncode == 2 and "is a directory" in refused.stderr


def test_a_large_till_waits_for_space_and_for_the_slow_lane(chain, monkeypatch):
    """A copy takes no more space than it leaves, and its large transfer keeps no worker for small updates busy."""
    chain.send("huge", f"{TABLE} CREATE TABLE bulk AS SELECT randomblob(1000000)").wait_for_output("sends")
    free = SimpleNamespace(free=1_500_000)
    monkeypatch.setattr(collected_copy, "disk_usage", lambda _: free)
    monkeypatch.setattr(collected_copy, "BRIDGE_RETRY_S", -1)
    monkeypatch.setattr(limits, "UNCHECKED_BYTES", 500_000)
    monkeypatch.setattr(limits, "SMALL_TRANSFER_BYTES", 500_000)
    with chain.connect() as node:
        host = SimpleNamespace(
            name="n1", cluster_id="", clock=ClusterClock(node), log=print, is_stopped=False
        )
        host.location = str(chain.directory)
        shared = Collection(host, node, may_discard=False, history_s=0)
        with closing(CollectedCopy(shared, f"{chain.prefix}huge", chain.copy("huge"))) as copy:
            copy.source = Source("", has_sender=True)
            copy.take_turn(Lane.SLOW)
            assert "to leave room for the other copies" in copy.outcome.problems[0]
            free.free *= 2
            copy.take_turn(Lane.ORDINARY)
            assert (copy.lane, copy.path.exists()) == (Lane.SLOW, False)
            copy.take_turn(Lane.SLOW)
            assert (copy.outcome.is_current, copy.outcome.problems) == (True, ())


class HeldCopy:
    """A copy whose turn lasts until it is released."""

    rest_until_s, due_s = 0.0, float("inf")

    def __init__(self, lane, release):
        self.lane, self._release, self.turns = lane, release, 0

    def take_turn(self, _):
        self.turns += 1
        self._release.wait()


def test_one_worker_is_left_for_small_updates():
    """Slow copies occupy two workers and first copies one more, and a change during a turn brings another turn."""
    release, done = threading.Event(), threading.Event()
    done.set()
    slow, ordinary = ([HeldCopy(lane, release) for _ in range(4)] for lane in (Lane.SLOW, Lane.ORDINARY))
    with closing(Workers()) as workers:
        try:
            for copies, running in ((slow, 2), (ordinary, 1)):
                for copy in copies:
                    workers.request(copy)
                wait_for_value(lambda copies=copies: sum(it.turns for it in copies), running)
            workers.request(sale := HeldCopy(Lane.URGENT, done))
            wait_for_value(lambda: sale.turns, 1)
            workers.request(slow[0])
        finally:
            release.set()
        wait_for_value(lambda: [it.turns for it in slow + ordinary], [2] + [1] * 7)
