"""Tests of `sql history` and `sql recover` with real daemons and bridges."""

import pytest

from peernode.bridges.history_space import GAP_MS_MIN
from peernode.bridges.sql_keep.copies.history.recorder import IMAGE_FILE_BYTES_MAX
from peernode.bridges.sql_keep.shared import base_image
from peernode.bridges.sql_keep.shared.page_store import PageStore

from .keep import dump, rows, write
from .large_databases import ROW_BYTES, create, insert, start, wait_for_equal
from .mutants import SMALL_CHUNK_BYTES
from .running import TIMEOUT_S, pause_for, repeating, wait_for_value
from .sql_commands import sql


def published(bridges, writer, copy):
    """Wait until the copy is equal, and return the head record and the rows of that state."""
    wait_for_equal(bridges, writer, copy)
    with bridges.cluster.connect("n1", timeout_s=TIMEOUT_S) as node:
        return PageStore(node, bridges.keyspace).head(quorum=True), dump(writer)


def check_recovery(bridges, copy, states):
    for head, content in states:
        (new := bridges.directory / "new.db").unlink(missing_ok=True)
        code, result = sql("recover", copy, "--before", head.at_ms + 1, "--to", new)
        assert (result["at_ms"], dump(new) == content) == (head.at_ms, True)
        assert code == (8 if result["arrived_ms"] >= head.at_ms + GAP_MS_MIN else 0), result
        assert rows(new, "PRAGMA integrity_check") == [("ok",)]
        write(new, "CREATE TABLE writable (a)")


@pytest.mark.fast
def test_recovery_crosses_a_vacuum_a_new_schema_and_a_new_base_image(bridges, monkeypatch):
    """Each state returns while the copy is being updated, and when its bridge is stopped."""
    monkeypatch.setattr(base_image, "CHUNK_BYTES", SMALL_CHUNK_BYTES)
    one, two, _ = create(bridges, 100)
    start(bridges, one, "small_bases")
    standby = start(bridges, two, "small_bases")
    states = [published(bridges, one, two)]
    for change in (
        "UPDATE t SET n = 2",
        "ALTER TABLE t ADD c",
        "DELETE FROM t WHERE id > 9",
        "VACUUM",
        insert(90),
    ):
        write(one, change)
        states.append(published(bridges, one, two))
    assert len({head.generation for head, _ in states}) > 1
    current = bridges.directory / "current.db"
    assert sql("recover", "-k", bridges.keyspace, "--to", current, node="n3")[0] == 0
    assert dump(current) == states[-1][1]
    with repeating(lambda: write(one, "UPDATE t SET n = n + 1 WHERE id = 1"), pause_s=0.02):
        check_recovery(bridges, two, states)
    assert standby.stop() == 0
    check_recovery(bridges, two, states[:1])

    new = bridges.directory / "other.db"
    assert "already exists" in sql("recover", two, "--before", "now", "--to", current)[1]
    assert sql("recover", two, "--before", states[0][0].at_ms, "--to", new)[0] == 3
    assert sql("recover", "-k", "unused", "--to", new)[0] == 3
    assert sql("recover", "-k", bridges.keyspace, "--before", "1m", "--to", new)[0] == 2
    for name, text in (
        (new / "missing", "no directory"),
        ("-", "standard output"),
        (f"{two}-journal", "part of"),
    ):
        assert text in sql("recover", two, "--to", name)[1]
    assert sql("history", new)[0] == 3 and not new.exists()


@pytest.mark.long
def test_history_outlasts_a_removed_file_a_new_page_size_and_a_failover(bridges):
    """States from before each of these return, also without a daemon, and the time as the writer is a gap."""
    one, two, _ = create(bridges, 20)
    writer = bridges.start("n1", "sql", "keep", one, "--ttl", "1m")
    wait_for_equal(bridges, one, one)
    standby = start(bridges, two)
    states = [published(bridges, one, two)]
    two.unlink()
    standby.wait_for_output("removed or replaced")
    write(one, "UPDATE t SET n = 2")
    states.append(published(bridges, one, two))

    assert (standby.stop(), writer.stop()) == (0, 0)
    write(one, "PRAGMA journal_mode=DELETE; PRAGMA page_size=1024; VACUUM; UPDATE t SET n = 3")
    bridges.keyspace += "-resized"
    writer = start(bridges, one)
    wait_for_equal(bridges, one, one)
    standby = bridges.start("n2", "sql", "keep", two, "--ttl", "1m", "--discard")
    states.append(published(bridges, one, two))

    assert writer.stop() == 0
    standby.wait_for_output(" writes app.db")
    write(two, "DELETE FROM t")
    wait_for_value(lambda: sql("history", two)[1][-1]["status"], "missed")
    bridges.cluster.kill(["n2"])
    try:
        check_recovery(bridges, two, states)
    finally:
        bridges.cluster.restart(["n2"])


@pytest.mark.usefixtures("sender_node")
def test_a_receive_only_copy_recovers_what_a_sender_has_deleted(bridges):
    """Both forms of `recover` work in a keyspace without voters, and print which time the state has."""
    one, two, _ = create(bridges, 20)
    bridges.start(bridges.site, "sql", "keep", one, "--send-only")
    # The file appears before its history does.
    bridges.start("n2", "sql", "keep", two, "--receive-only").wait_for_output("receiving a read-only copy")
    wait_for_value(lambda: rows(two, "SELECT count(*) FROM t"), [(20,)])
    write(one, "DELETE FROM t WHERE id > 5")
    wait_for_value(lambda: sum(it["states"] for it in sql("history", two)[1]), 2)
    deleted_at = bridges.command("sql", "history", two, node="n2").stdout.splitlines()[-1].split()[1]
    for count, node, words in (
        (20, "n2", (two, "--before", deleted_at)),
        (5, "n3", ("-k", bridges.keyspace)),
    ):
        result = bridges.command(
            "sql", "recover", *words, "--to", new := one.with_name(f"{count}.db"), node=node
        )
        assert (result.returncode, "has the state of 2" in result.stderr) == (0, True), result.stderr
        assert rows(new, "SELECT count(*) FROM t") == [(count,)]


@pytest.mark.long
def test_a_large_replica_recovers_what_it_deletes_as_the_writer(bridges):
    """A commit of several log chunks is no gap, two commits are one, and a failover costs no state."""
    one, two, _ = create(bridges, IMAGE_FILE_BYTES_MAX // ROW_BYTES)
    writer, standby = start(bridges, one), start(bridges, two)
    wait_for_equal(bridges, one, two)
    pause_for(GAP_MS_MIN / 1000)
    write(one, "UPDATE t SET n = 2 WHERE id < 150")
    wait_for_value(
        lambda: [(it["status"], it["states"]) for it in sql("history", two)[1]], [("recoverable", 2)]
    )
    assert standby.stop() == 0
    for number in (3, 4):
        pause_for(GAP_MS_MIN / 2000)
        write(one, f"UPDATE t SET n = {number} WHERE id < 150")
        wait_for_equal(bridges, one, one)
    standby.start()
    wait_for_equal(bridges, one, two)
    assert writer.stop() == 0
    standby.wait_for_output(" writes app.db")
    write(two, "DELETE FROM t; VACUUM")
    assert standby.stop() == 0
    periods = sql("history", two)[1]
    assert [it["status"] for it in periods] == ["recoverable", "missed", "recoverable", "missed"]
    assert (
        sql("recover", two, "--before", periods[1]["until_ms"], "--to", new := two.with_name("new.db"))[0]
        == 0
    )
    assert rows(new, "SELECT count(*), max(n) FROM t") == [(IMAGE_FILE_BYTES_MAX // ROW_BYTES, 2)]


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_recovery_of_a_sent_file_says_when_it_may_be_old(bridges):
    """States survive a new page size. A node that is cut off and a lost state each give exit code 8."""
    one, two, _ = create(bridges, 20)
    sender = bridges.start(bridges.site, "sql", "keep", one, "--send-only")
    copy = bridges.start("n2", "sql", "keep", two, "--receive-only")
    wait_for_value(lambda: rows(two, "SELECT count(*) FROM t"), [(20,)])
    assert sender.stop() == 0
    write(one, "PRAGMA journal_mode=DELETE; PRAGMA page_size=1024; VACUUM; DELETE FROM t WHERE id > 9")
    sender.start()
    wait_for_value(lambda: sum(it["states"] for it in sql("history", two)[1]), 2)
    # This waits until n3 has the new image, which it could not fetch once it is cut off.
    sql("recover", "-k", bridges.keyspace, "--to", whole := two.with_name("whole.db"), node="n3")
    assert rows(whole, "SELECT count(*) FROM t") == [(9,)]
    with bridges.split("n3"), bridges.cluster.connect("n3") as node:
        wait_for_value(lambda: sum(it["state"] == "alive" for it in node.members()), 1)
        code, result = sql("recover", "-k", bridges.keyspace, "--to", two.with_name("cut.db"), node="n3")
    warning = "the sender n1 cannot be reached" if bridges.site == "n1" else "may have a later version"
    assert code == 8 and warning in result["warnings"][-1]

    assert copy.stop() == 0
    write(two, "DELETE FROM t")
    code, result = sql("recover", two, "--before", "now", "--to", new := two.with_name("new.db"))
    assert code == 8 and "is lost" in result["warnings"][0]
    assert rows(new, "SELECT count(*) FROM t") + rows(new, "PRAGMA page_size") == [(20,), (4096,)]
