"""`sql keep DIR -k 'PREFIX*' --receive-only` on a real daemon."""

import json
import shutil
import sqlite3
from contextlib import closing
from functools import partial

import pytest

from peernode.bridges.sql_keep import checksum_query
from peernode.bridges.sql_keep.sent_format import record_key
from peernode.bridges.sql_keep.sent_store import SentStore

from ...waiting import wait_until
from .keep import rows, write
from .running import TIMEOUT_S, BridgeProcess, wait_for_value
from .test_keep import TABLE, wait_for_values


class Chain:
    """Tills and their collector on n1. The keyspaces have a prefix that no other test uses."""

    def __init__(self, bridges):
        self.bridges, self.prefix = bridges, f"{bridges.keyspace}/"
        self.directory = bridges.directory / "n2"
        self.connect = partial(bridges.cluster.connect, "n1")

    def start(self, path, name, *options, prefix=()):
        words = ["sql", "keep", str(path), "-k", self.prefix + name, *options]
        log = self.bridges.directory / f"{len(self.bridges.all)}.log"
        self.bridges.all.append(BridgeProcess(log, "n1", words, prefix=prefix))
        return self.bridges.all[-1]

    def collect(self, *options, prefix=()):
        return self.start(self.directory, "*", "--receive-only", *options, prefix=prefix)

    def till(self, name):
        return self.bridges.directory / "n1" / f"{name}.db"

    def copy(self, name):
        return self.directory / f"{name}.db"

    def send(self, name, script=TABLE):
        write(self.till(name), script)
        return self.start(self.till(name), name, "--send-only")

    def sell(self, name, value):
        write(self.till(name), f"INSERT INTO t VALUES ('{value}')")

    def create(self, *names, policy="lww"):
        with self.connect() as node:
            for name in names:
                node.create_keyspace(self.prefix + name, policy)

    def clone(self, source, name):
        """Write the image record of one till into another keyspace, which lacks the blob that it names."""
        self.create(name)
        with self.connect() as node:
            for item in list(node.scan(b"image/", keyspace=self.prefix + source)):
                node.put(item.key, item.value, keyspace=self.prefix + name)

    def statuses(self):
        with self.connect() as node:
            return {
                it["keyspace"].removeprefix(self.prefix): it
                for it in checksum_query.statuses(node)
                if it["current"] is not None and it["keyspace"].startswith(self.prefix)
            }

    def await_current(self, **expected):
        wait_for_value(lambda: {name: it["current"] for name, it in self.statuses().items()}, expected)

    def await_problem(self, name, text):
        def has_problem():
            return any(text in it for it in self.statuses().get(name, {}).get("problems", ()))

        wait_until(has_problem, TIMEOUT_S, f"{text!r} for {name}")


@pytest.fixture
def chain(bridges):
    return Chain(bridges)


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


@pytest.mark.rotating
def test_bad_tills_are_named_and_delay_no_other(chain, bridges):
    """Beside locked, foreign, damaged, incomplete and misnamed tills, a good one arrives, also after a restart."""
    senders = {name: chain.send(name) for name in ("good", "locked", "foreign", "gap")}
    write(chain.copy("foreign"), "CREATE TABLE mine (a)")
    collector = chain.collect()
    for name in ("good", "locked", "gap"):
        wait_for_values(chain.copy(name), "first")
    chain.clone("good", "no-pages")
    chain.copy("link").symlink_to("good.db")
    refused = ("a/b", "../out", "", "ü" * 101)
    chain.create("link", "junk", *refused)
    chain.create("policy", policy="siblings")
    for value in ("second", "third"):
        chain.sell("gap", value)
        wait_until(partial(rows, chain.copy("gap"), f"SELECT 1 FROM t WHERE a = '{value}'"), TIMEOUT_S)
    senders["gap"].kill()
    with chain.connect() as node:
        node.put_many({f"image/{it}": "junk" for it in range(200)}, keyspace=f"{chain.prefix}junk")
        epoch = SentStore(node, f"{chain.prefix}gap").epochs()[0]
        node.put(record_key(epoch.id, epoch.records + 1), epoch.last_value, keyspace=f"{chain.prefix}gap")
    with closing(sqlite3.connect(chain.copy("locked"), isolation_level=None)) as reader:
        reader.executescript("BEGIN; SELECT * FROM t")
        for name in ("locked", "good"):
            chain.sell(name, "second")
            wait_for_values(chain.copy(name), "first", "second")
    expected = {"foreign": "--discard", "link": "is the copy of", "gap": "missing or damaged"}
    expected |= {"no-pages": "not all arrived"} | dict.fromkeys(("policy", *refused), "not collected")
    for name, text in expected.items():
        chain.await_problem(name, text)
    chain.await_current(good=True, locked=True, junk=False, **dict.fromkeys(expected, False))
    wait_until(lambda: f"{chain.prefix}no-pages" in bridges.command("health").stdout, TIMEOUT_S, "health")
    assert rows(chain.copy("foreign"), "SELECT * FROM mine") == []
    assert not (bridges.directory / "out.db-peernode.lock").exists()
    bridges.cluster.kill(["n1"])
    bridges.cluster.restart(["n1"])
    chain.sell("good", "third")
    wait_for_values(chain.copy("good"), "first", "second", "third")
    assert collector.stop() == 0
    chain.copy("link").unlink()
    chain.collect("--discard")
    wait_for_values(chain.copy("foreign"), "first")
    assert [rows(it, "SELECT * FROM mine") for it in chain.directory.glob("foreign.db.lost-*")] == [[]]


@pytest.mark.rotating
def test_keyspaces_come_and_go(chain):
    """A dropped keyspace leaves a writable file, and its name can be used again, also with failover."""
    sender = chain.send("shop")
    collector = chain.collect()
    chain.await_current(shop=True)
    assert sender.stop() == 0
    with chain.connect() as node:
        node.drop_keyspace(name := f"{chain.prefix}shop", node.keyspace(name)["id"])
    collector.wait_for_output("was dropped")
    wait_until(lambda: chain.copy("shop").read_bytes()[18] == 2, TIMEOUT_S, "a writable file")
    write(chain.till("new"), f"{TABLE}; INSERT INTO t VALUES ('new')")
    chain.start(chain.till("new"), "shop")
    wait_for_values(chain.copy("shop"), "first", "new")
    chain.sell("new", "later")
    wait_for_values(chain.copy("shop"), "first", "new", "later")


@pytest.mark.rotating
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
