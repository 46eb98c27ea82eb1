"""What happens to a collector's directory and files, and what one copy may cost the others."""

import os
import re
import sqlite3
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from subprocess import PIPE
from types import SimpleNamespace

import pytest

from peernode.bridges.cluster_clock import ClusterClock
from peernode.bridges.sql_keep.copies.collector import collected_copy, limits
from peernode.bridges.sql_keep.copies.collector.collected_copy import (
    CollectedCopy,
    Collection,
    Lane,
    Outcome,
    Source,
)
from peernode.bridges.sql_keep.copies.collector.loop import Collector
from peernode.bridges.sql_keep.copies.collector.workers import Workers
from peernode.bridges.sql_keep.shared import database, tamper_detection
from peernode.bridges.sql_keep.shared.checksum_query import COPIES_AFTER
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.client.many_keyspaces import WatchGroup

from ...sim.mutation import wrap
from ...waiting import wait_until
from .collected_tills import Chain
from .failover_pairs import TABLE, wait_for_values
from .keep import rows, write
from .running import TIMEOUT_S

BULK = f"{TABLE} CREATE TABLE bulk AS SELECT randomblob(9000000)"


@pytest.fixture
def chain(bridges):
    return Chain(bridges)


@pytest.fixture
def copy_of(chain, monkeypatch):
    """A function that returns the copy of a till, whose turns the test takes. Problems are named at once."""
    monkeypatch.setattr(collected_copy, "BRIDGE_RETRY_S", -1)
    monkeypatch.setattr(limits, "SLOW_TURN_S", float("inf"))
    with chain.connect() as node, ExitStack() as stack:
        host = SimpleNamespace(
            name="n1", cluster_id="", clock=ClusterClock(node), log=print, is_stopped=False
        )
        host.location = str(chain.directory)
        shared = Collection(host, node, may_discard=True, history_s=0)

        def copy_of(name):
            copy = stack.enter_context(closing(CollectedCopy(shared, chain.prefix + name, chain.copy(name))))
            copy.source = Source("", has_sender=True)
            return copy

        yield copy_of


def turn_until(copy, condition):
    wait_until(lambda: copy.take_turn(Lane.SLOW) or condition(), TIMEOUT_S, f"the turns of {copy.keyspace}")
    return copy


def holding(copy, *values):
    """Give the copy turns until it is current and has these values."""
    expected = [(it,) for it in values]
    return turn_until(
        copy, lambda: copy.outcome.is_current and rows(copy.path, "SELECT a FROM t") == expected
    )


def problem_of(copy):
    copy.take_turn(Lane.SLOW)
    assert not copy.outcome.is_current
    return " ".join(copy.outcome.problems)


@contextmanager
def reading(path, script):
    """Run SQL in another process, which keeps its connection during the block."""
    code = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.executescript(sys.argv[2]); print(); input()"
    with subprocess.Popen([sys.executable, "-uc", code, path, script], stdin=PIPE, stdout=PIPE) as reader:
        assert reader.stdout.readline()
        try:
            yield
        finally:
            reader.kill()


def test_a_status_request_sees_the_changes_that_precede_it(chain, monkeypatch):
    """A group of watches reports a change on request, however late the thread is that listens for changes."""
    monkeypatch.setattr(WatchGroup, "_listen", lambda _: None)
    chain.create("shop")
    with chain.connect() as node:
        host = SimpleNamespace(name="n1", cluster_id="", clock=None, log=print, log_state=print, node=node)
        host.location, host.keyspace, host.is_stopped = str(chain.directory), f"{chain.prefix}*", False
        monkeypatch.setattr(Workers, "request", lambda *_: None)
        with closing(Collector(Collection(host, node, may_discard=False, history_s=0))) as collector:

            def is_current():
                return collector._answer(SimpleNamespace(data=COPIES_AFTER))["copies"][0]["current"]

            assert not is_current()
            (copy,) = collector._copies.values()
            copy.outcome = Outcome(is_current=True, changes=copy.changes)
            assert is_current()
            node.put("sale", "1", keyspace=copy.keyspace)
            assert not is_current()


def test_a_directory_that_is_away_is_not_filled_again(chain, copy_of):
    """Nothing is written to the empty mount point, also at a stop, and the copies continue when they are back."""
    chain.send("shop")
    copy = holding(copy_of("shop"), "first")
    away = chain.directory.rename(chain.directory.with_name("away"))
    assert "moved, replaced or unmounted" in problem_of(copy)
    chain.directory.mkdir()
    chain.sell("shop", "second")
    for it in (copy, copy_of("new")):
        assert "moved, replaced or unmounted" in problem_of(it)
    assert not list(chain.directory.iterdir())
    away.rename(chain.directory)
    holding(copy, "first", "second")
    assert not list(chain.directory.glob("*.lost-*"))
    chain.directory.rename(away)
    chain.directory.mkdir()
    write(copy.path, "CREATE TABLE mine (a)")
    copy.close()
    assert list(chain.directory.iterdir()) == [copy.path]


def test_links_make_no_copy_wrong(chain, copy_of):
    """A hard link is not a second copy, and a copy follows the symbolic link that it was reached through."""
    chain.send("shop")
    chain.copy("shop").symlink_to("old")
    copy = holding(copy_of("shop"), "first")
    os.link(chain.directory / "old", chain.copy("twin"))
    assert f"is the copy of {copy.keyspace}" in problem_of(copy_of("twin"))
    chain.copy("shop").unlink()
    assert copy.signature() != copy.outcome.signature
    holding(copy, "first")


def test_a_lock_keeps_no_worker_waiting(chain, copy_of, monkeypatch):
    """A turn does not wait as long for a reader's lock as a process with one file does."""
    chain.send("shop")
    holding(copy := copy_of("shop"), "first").close()
    monkeypatch.setattr(database, "BUSY_TIMEOUT_S", 10 * TIMEOUT_S)
    with reading(copy.path, "PRAGMA locking_mode=EXCLUSIVE; SELECT * FROM t"):
        assert "locked" in problem_of(copy)
    holding(copy, "first")


def test_a_reader_cannot_let_one_till_fill_the_disk(chain, copy_of, monkeypatch):
    """A WAL that an open read transaction keeps from being emptied stops growing, until that transaction ends."""
    chain.send("shop")
    copy = holding(copy_of("shop"), "first")
    with reading(copy.path, "BEGIN; SELECT * FROM t"):
        chain.sell("shop", "second")
        holding(copy, "first", "second")
        monkeypatch.setattr(collected_copy, "disk_usage", lambda _: SimpleNamespace(free=1000))
        monkeypatch.setattr(limits, "UNCHECKED_BYTES", 1000)
        chain.sell("shop", "third")
        turn_until(copy, lambda: copy.outcome.problems or len(rows(copy.path, "SELECT a FROM t")) == 3)
        assert "read transaction" in problem_of(copy)
    holding(copy, "first", "second", "third")


def test_what_takes_long_moves_to_the_slow_lane(chain, copy_of, monkeypatch):
    """That holds for reading a large file and for repeated slow turns. A sale precedes the opening of idle copies."""
    chain.send("shop", BULK)
    holding(copy_of("shop"), "first").close()
    monkeypatch.setattr(limits, "SMALL_TRANSFER_BYTES", 100_000)
    copy = copy_of("shop")
    assert copy.lane == Lane.ORDINARY
    copy.is_written = True
    assert copy.lane == Lane.URGENT
    copy.take_turn(Lane.ORDINARY)
    assert (copy.lane, copy.outcome.is_current) == (Lane.SLOW, False)
    copy.close()
    write(copy.path, "PRAGMA user_version=1")
    holding(copy, "first")
    monkeypatch.setattr(limits, "SLOW_TURN_S", -1)
    for _ in range(limits.SLOW_TURNS_NAMED):
        assert not copy.outcome.problems
        copy.take_turn(Lane.SLOW)
    assert copy.lane == Lane.SLOW and "is slow" in copy.outcome.problems[0]
    monkeypatch.setattr(limits, "SLOW_TURN_S", float("inf"))
    copy.take_turn(Lane.SLOW)
    assert (copy.lane, copy.outcome.problems) == (Lane.ORDINARY, ())


def stop_collector(chain, prepare):
    """Collect two tills, call `prepare` with their copies, and stop. Return the log once the collector has closed."""
    log, senders = [], [chain.send(name) for name in ("one", "two")]
    with chain.connect() as node:
        host = SimpleNamespace(name="n1", cluster_id="", clock=ClusterClock(None), log=log.append, node=node)
        host.location, host.keyspace, host.is_stopped = str(chain.directory), f"{chain.prefix}*", False
        host.log_state = print
        collector = Collector(Collection(host, node, may_discard=False, history_s=60))
        copies, workers = collector._copies.values(), collector._workers
        try:
            wait_until(
                lambda: collector._step() or sum(it.outcome.is_current for it in copies) == 2, TIMEOUT_S
            )
            for sender in senders:
                sender.kill()
            collector._group.catch_up()
            wait_until(lambda: not any(map(workers.has, copies)), TIMEOUT_S)
            host.is_stopped = True
            prepare(collector._copies[f"{chain.prefix}one"], workers)
        finally:
            (stopping := threading.Thread(target=collector.close, daemon=True)).start()
        wait_until(lambda: not stopping.is_alive(), TIMEOUT_S, "the end of the collector")
    return "\n".join(log)


@pytest.mark.long
def test_a_stop_does_not_wait_for_removed_files(chain, monkeypatch):
    """A running copy waits for a pause after such a change, and a thousand of those waits would add up."""
    with monkeypatch.context() as patch:
        patch.setattr(tamper_detection.QuietPeriod, "is_reached", lambda _: False)
        log = stop_collector(chain, lambda copy, _: copy.path.unlink())
    assert "one.db was removed" in log and "gave up" not in log
    write(chain.copy("two"), "DELETE FROM t")


@pytest.mark.long(except_for=["take_turn-STOP_TURNS_S"])
@pytest.mark.parametrize(("method", "limit"), [("take_turn", "STOP_TURNS_S"), ("close", "STOP_CLOSING_S")])
def test_a_copy_that_hangs_does_not_prevent_a_stop(chain, monkeypatch, method, limit):
    """The collector names it, and leaves the other copy writable."""
    has_begun, may_end, hanging = threading.Event(), threading.Event(), []
    monkeypatch.setattr(limits, limit, 0.1, raising=False)

    def run_or_hang(run, copy, *arguments):
        if copy in hanging:
            has_begun.set()
            may_end.wait()
        else:
            run(copy, *arguments)

    wrap(monkeypatch, CollectedCopy, method, run_or_hang)

    def hang(copy, workers):
        hanging.append(copy)
        if method == "take_turn":
            wait_until(lambda: workers.request(copy) or has_begun.is_set(), TIMEOUT_S)

    def is_writable():
        with suppress(sqlite3.OperationalError):
            write(chain.copy("two"), "DELETE FROM t")
            return True

    try:
        assert re.search(r"gave up .*one\.db", stop_collector(chain, hang))
        wait_until(is_writable, TIMEOUT_S)
    finally:
        may_end.set()
        while hanging:
            hanging.pop().close()


@pytest.mark.long
def test_a_copy_follows_a_sender_whose_fences_are_lower(chain):
    """The keyspace has lost a takeover, as in a restore. The sale of that machine is saved, and reported."""
    chain.collect()
    first = chain.send("one")
    chain.await_current(one=True)
    first.kill()
    write(chain.till("second"), f"{TABLE} INSERT INTO t VALUES ('lost')")
    second = chain.start(chain.till("second"), "one", "--send-only", "--take-over")
    wait_for_values(chain.copy("one"), "first", "lost")
    second.kill()
    with chain.connect() as node:
        SentStore(node, f"{chain.prefix}one").delete(lambda *_: True)
    write(chain.till("third"), f"{TABLE} INSERT INTO t VALUES ('new')")
    chain.start(chain.till("third"), "one", "--send-only", "--take-over")
    wait_for_values(chain.copy("one"), "first", "new")
    (saved,) = chain.directory.glob("one.db.lost-*")
    assert rows(saved, "SELECT a FROM t") == [("first",), ("lost",)]
    chain.await_problem("one", saved.name)
