"""`sql keep --send-only` and `--receive-only` on real daemons."""

import json
import sqlite3

import pytest

from peernode.bridges.sql_keep.shared.sent_format import record_key
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ...waiting import wait_until
from .failover_pairs import SLEEPER, TABLE, wait_for_values
from .fixed_roles import start_roles, wait_for_equal
from .keep import rows, statuses, write
from .running import TIMEOUT_S


@pytest.mark.fast
@pytest.mark.usefixtures("sender_node")
def test_a_copy_follows_a_sender(bridges):
    """The copy is read-only, the commands know both roles, junk is ignored, and a second sender is refused."""
    till, copy, _, _ = start_roles(bridges)
    write(till, "INSERT INTO t VALUES ('second')")
    wait_for_values(copy, "first", "second")
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write(copy, "DELETE FROM t")
    expected = {"n1": ("sends", True), "n2": ("receives", True)}
    if bridges.site != "n1":  # the reports of a leaf stay at its site, so no member compares its file
        expected = {"n2": ("receives", False)}
    wait_until(
        lambda: {name: (it["role"], it["equal"]) for name, it in statuses(bridges, "n3").items()} == expected,
        TIMEOUT_S,
    )
    assert bridges.command("sql", "verify", copy, node="n2").returncode == 0
    assert bridges.command("sql", "verify", till).returncode == 0
    with bridges.cluster.connect("n1") as node:
        edition = SentStore(node, bridges.keyspace).editions()[0]
        node.put(record_key(edition.id, edition.records), b"junk", keyspace=bridges.keyspace)
        node.incr(b"image/counter", keyspace=bridges.keyspace)
    write(till, "INSERT INTO t VALUES ('third')")
    wait_for_values(copy, "first", "second", "third")
    write(other := bridges.directory / "n3/app.db", TABLE)
    refused = bridges.command("sql", "keep", other, "-k", bridges.keyspace, "--send-only", node="n3")
    assert refused.returncode == 6 and "--take-over" in refused.stderr
    assert "policy" in bridges.command("sql", "keep", other, "-k", bridges.keyspace, node="n3").stderr


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_a_small_transaction_is_one_small_write(bridges):
    """A row costs one record of a few hundred bytes, and no report."""
    till, copy, _, _ = start_roles(bridges)
    with bridges.cluster.connect("n1") as node:

        def reports():
            """Omit those of a start and a first transfer, which can still be stored when the copy is complete."""
            stored = ((it, json.loads(it.value)) for it in node.scan("keep/", keyspace="bridges"))
            return {
                it.key: it.version
                for it, report in stored
                if report["keyspace"] == bridges.keyspace and report.get("answers") and not report["transfer"]
            }

        def sell(number):
            write(till, f"INSERT INTO t VALUES ('sale {number}: ' || hex(randomblob(30)))")
            wait_for_equal(till, copy)

        sell(0)
        wait_until(lambda: len(reports()) == 1 + (bridges.site == "n1"), TIMEOUT_S)
        before = reports()
        for number in range(1, 11):
            sell(number)
        records = [it.value for it in node.scan("log/", keyspace=bridges.keyspace)]
        assert len(records) == 11 and max(map(len, records)) < 300
        assert reports() == before


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_a_backup_has_the_senders_version(bridges, daemons):
    """It restores into a new cluster, and does not disturb the cluster in which the sender has gone on."""
    till, copy, _, _ = start_roles(bridges)
    write(till, "INSERT INTO t VALUES ('saved')")
    wait_for_equal(till, copy)
    backup, restored = bridges.directory / "all.jsonl", bridges.directory / "restored.db"
    assert bridges.command("backup", backup, node="n2").returncode == 0
    skipped = bridges.command("restore", backup, "--keyspace", bridges.keyspace)
    assert "only its sender" in skipped.stderr and "--overwrite" not in skipped.stdout + skipped.stderr
    write(till, "CREATE TABLE bulk AS SELECT randomblob(3000000)")
    wait_for_equal(till, copy)
    refused = bridges.command("restore", backup, "--keyspace", bridges.keyspace, "--overwrite")
    assert refused.returncode == 1 and "only its sender" in refused.stderr
    (new,) = daemons.start("a")
    assert daemons.command("restore", str(backup), "--keyspace", bridges.keyspace).returncode == 0
    with new.connect() as node:
        assert SentStore(node, bridges.keyspace).head().end == 1
    assert daemons.command("sql", "recover", "-k", bridges.keyspace, "--to", str(restored)).returncode == 0
    assert rows(restored, "SELECT a FROM t") == [("first",), ("saved",)]


@pytest.mark.long
def test_only_a_bridge_with_a_command_keeps_the_lease(bridges):
    """A writer without a command hands over to a standby that has one, and a receive-only copy never writes."""
    one, two, three = (bridges.directory / node / "app.db" for node in ("n1", "n2", "n3"))
    write(one, TABLE)
    plain = bridges.start("n1", "sql", "keep", one)
    plain.wait_for_output("n1 writes app.db")
    receiver = bridges.start("n3", "sql", "keep", three, "--receive-only")
    serving = bridges.start("n2", "sql", "keep", two, run=SLEEPER)
    serving.wait_for_output("n2 writes app.db")
    write(two, "INSERT INTO t VALUES ('second')")
    for path in (one, three):
        wait_for_values(path, "first", "second")
    assert plain.stop() == serving.stop() == 0
    bridges.start("n1", "sql", "keep", one).wait_for_output("n1 writes app.db")
    write(one, "INSERT INTO t VALUES ('third')")
    wait_for_values(three, "first", "second", "third")
    assert "writes" not in receiver.output
