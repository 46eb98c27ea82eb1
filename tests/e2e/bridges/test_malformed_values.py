"""Tests that values which any client can write neither end a command nor make it claim that copies are equal."""

import json
import signal
import sqlite3
import threading
from contextlib import closing, contextmanager

import msgpack
import pytest

from peernode.bridge_reports import reports_agree, topic_of
from peernode.bridges.files.comparison.convergence_check import directory_statuses
from peernode.bridges.main_loop import read_reports
from peernode.bridges.sql_keep.shared import checksum_query
from peernode.bridges.sql_keep.shared.page_store import HEAD_KEY
from peernode.bridges.sql_sync.row_versions import RowBody
from peernode.bridges.versions import ItemVersion

from ...waiting import wait_until
from .directories import DirectoryPair, suspended
from .malformed_reports import NOT_REPORTS, OLD_REPORTS, old_report, store, variants
from .running import TIMEOUT_S, wait_for_value


@pytest.fixture
def node(bridges):
    with bridges.cluster.connect("n1") as client:
        yield client


def printed(bridges, *words):
    result = bridges.command(*words)
    output = result.stdout + result.stderr
    assert result.returncode == 0 and "Traceback" not in output and "\x1b" not in output, output[-2000:]
    return result


@contextmanager
def answering(bridges, topic, data):
    """Run a program that is not a bridge, and answers on the topic of the bridges."""
    with bridges.cluster.connect("n1") as client, closing(client.subscribe(topic, answers=True)) as requests:
        is_done = threading.Event()

        def answer():
            while not is_done.is_set():
                if request := requests.hear(0.05):
                    requests.reply(request, data)

        (thread := threading.Thread(target=answer)).start()
        try:
            yield
        finally:
            is_done.set()
            thread.join()


def make_database(path):
    with closing(sqlite3.connect(path)) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (id text PRIMARY KEY)")
    return path


@pytest.mark.long
@pytest.mark.parametrize("kind", OLD_REPORTS)
def test_status_survives_any_report(bridges, node, kind):
    """`status` prints no traceback or control character, and valid JSON in which unknown fields remain."""
    report, command = old_report(kind, bridges.keyspace), "files" if kind == "files" else "sql"
    for number, value in enumerate(variants(report)):
        store(node, f"{kind}/n1/{number:016x}", value)
    store(node, f"{kind}/n1/{'f' * 16}", json.dumps(report | {"place": "/caf\udce9", "later": {"a": [1]}}))
    store(node, f"{kind}/n2/{'f' * 16}", json.dumps(report | {"place": "/misplaced"}))
    assert "in the keyspace bridges cannot be read" in printed(bridges, command, "status").stderr
    text = printed(bridges, command, "status", "--json").stdout
    json.loads(text, parse_constant=pytest.fail)
    assert "/caf" in text and "/misplaced" not in text and (kind == "keep" or '"later": {"a": [1]}' in text)


def test_sql_keep_starts_beside_a_malformed_report(bridges, node):
    """The first writer of a database reads the reports of all others, and `sql status` still confirms its file."""
    store(node, "keep/x", json.dumps(old_report("keep", "other")))
    store(node, "keep/y", '{"node": "a", "place": "x", "keyspace": null}')
    store(node, "keep/z", json.dumps({"node": "a", "place": "x", "keyspace": bridges.keyspace}))
    bridges.start("n1", "sql", "keep", make_database(bridges.directory / "n1/app.db"))

    def verdicts():
        return [(it["equal"], it["checked"]) for it in checksum_query.statuses(node)]

    wait_for_value(verdicts, [(True, True)])
    place = read_reports(node, "keep")[0]["place"]
    for reply in (json.dumps({"place": place, "total": [], "role": 1}), NOT_REPORTS[-2]):
        with answering(bridges, checksum_query.TOPIC, reply):
            assert verdicts() == [(True, True)]
    store(node, f"keep/n2/{'0' * 16}", "the writer's report, perhaps")
    assert verdicts() == [(False, False)]


def test_a_directory_without_a_readable_report_is_not_taken_for_equal(bridges, node):
    """A suspended bridge whose report was overwritten makes the status `no`, until it stores the report again."""
    pair = DirectoryPair(bridges, {"a": "1"})
    # A report that is still on its way would replace the overwritten one.
    wait_until(lambda: reports_agree(read_reports(node, "files")), TIMEOUT_S, "the final reports")
    (key,) = (it.key for it in node.scan("files/n2/", keyspace="bridges"))
    with suspended(pair.bridge):
        store(node, key, "{}")
        (status,) = pair.status()
        assert not status["equal"] and key.decode() in status["doubts"][0]
    pair.wait_for_files({"a": "1"})


def test_replies_of_other_programs_confirm_nothing(bridges, node):
    """A malformed reply is ignored. A bridge that replies, but has stored no report, prevents `equal`."""
    bridge = bridges.start("n1", "files", root := bridges.directory / "n1")
    topic, own = topic_of(bridges.keyspace), {"node": "n1", "place": str(root)}

    def verdicts():
        return [it["equal"] for it in directory_statuses(node, bridges.keyspace)]

    wait_for_value(verdicts, [True])
    for reply in (NOT_REPORTS[-2], json.dumps(own | {"total": [], "pending": 0})):
        with answering(bridges, topic, reply):
            wait_for_value(verdicts, [True])
    with answering(bridges, topic, json.dumps({"node": "n3", "place": "/x", "total": 1, "pending": 0})):
        assert verdicts() == [False]
    bridge.process.send_signal(signal.SIGSTOP)
    with answering(bridges, topic, json.dumps(own)):
        assert verdicts() == [False]


def test_a_malformed_head_record_is_not_used(bridges, node):
    """`sql status` does not compute with a head record whose fields have other types."""
    node.create_keyspace(bridges.keyspace, "coordinated")
    head = {"fence": 1, "writer": "n1", "page_bytes": None, "mode": 0, "total": [], "is_whole": True}
    node.put(HEAD_KEY, msgpack.packb(head), keyspace=bridges.keyspace)
    store(node, f"keep/n1/{'0' * 16}", json.dumps(old_report("keep", bridges.keyspace)))
    assert [it["checked"] for it in checksum_query.statuses(node)] == [False]


def test_sql_sync_ignores_malformed_keys_and_progress(bridges, node):
    """`sql sync` starts although its record of sent changes and some keys of its keyspace make no sense."""
    path = make_database(bridges.directory / "n1/app.db")
    bridge = bridges.start("n1", "sql", "sync", path, "--table", "t")
    (report,) = wait_until(lambda: read_reports(node, "sync"), TIMEOUT_S)
    bridge.stop()

    def ids():
        with closing(sqlite3.connect(path, timeout=TIMEOUT_S)) as database:
            return [it for (it,) in database.execute("SELECT id FROM t")]

    version = ItemVersion(b"change..", (), 1, "b", RowBody({"id": "a"}, "last"))
    for key in ('["t","\\ud800"]', f'["t",{10**30}]', "[" * 1000):
        node.put(key, version.packed, keyspace=bridges.keyspace)
    for digits in (30, 5000):
        node.put(f"sent/{report['id']}", "9" * digits, keyspace="bridges")
        row = version._replace(body=RowBody({"id": str(digits)}, "last"))
        node.put(f'["t","{digits}"]', row.packed, keyspace=bridges.keyspace)
        bridge.start()
        wait_until(lambda it=str(digits): it in ids() or bridge.process.poll(), TIMEOUT_S)
        assert bridge.stop() == 0, bridge.output
