"""Tests that `health` reports a stuck bridge until the bridge recovers or exits."""

import signal
import sqlite3
from contextlib import ExitStack, closing

import pytest

from peernode.bridges.main_loop import Bridge, read_reports
from peernode.bridges.sql_sync.row_versions import RowBody
from peernode.bridges.versions import ItemVersion
from peernode.limits import BRIDGE_PROBLEM_CHARS_MAX, BRIDGE_PROBLEMS_MAX, BRIDGE_PROBLEMS_SHOWN_MAX

from ...waiting import wait_until
from ..harness.daemons import daemons_in
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from .bridge_processes import bridge_process
from .running import TIMEOUT_S

SHORT_SILENCE = (
    "import peernode.admin.bridge_heartbeat\npeernode.admin.bridge_heartbeat.BRIDGE_SILENT_S = 3.0"
)


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("health")) as made:
        yield made


@pytest.fixture(scope="module")
def web(daemons):
    return HttpClient(daemons("a")).start(prefix=patched(SHORT_SILENCE))


@pytest.fixture
def node(web):
    with web.daemon.connect() as client:
        # The previous test has killed its bridges.
        wait_until(lambda: client.call("store.seen") and client.health()["healthy"])
        yield client


def await_reason(node, words):
    return wait_until(lambda: [it for it in node.health()["reasons"] if words in it], TIMEOUT_S, words)[0]


def test_a_stopped_bridge_is_reported_but_the_node_stays_ready(daemons, web, node, tmp_path):
    """`health` reports a suspended bridge whose last report showed no problem. `/readyz` still succeeds."""
    with bridge_process(daemons, "files", str(tmp_path)) as process:
        wait_until(lambda: read_reports(node, "files"), TIMEOUT_S)
        process.send_signal(signal.SIGSTOP)
        reason = await_reason(node, "no progress")
        assert f"`files {tmp_path}`" in reason and f"process {process.pid}" in reason
        shown = daemons.command("health")
        assert (shown.returncode, "no progress" in shown.stdout) == (8, True)
        assert web.get("/readyz").status == 200
        process.send_signal(signal.SIGCONT)
        wait_until(lambda: node.health()["healthy"], TIMEOUT_S)


@pytest.mark.long
def test_an_error_that_is_retried_for_long_is_reported(daemons, node, tmp_path):
    """A long-held database lock appears in `health` and in the bridge's stored report."""
    with closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None)) as database:
        database.execute("CREATE TABLE item (id text PRIMARY KEY)")
        with bridge_process(daemons, "sql", "sync", str(tmp_path / "app.db"), "--table", "item"):
            (report,) = wait_until(lambda: read_reports(node, "sync"), TIMEOUT_S)
            database.execute("BEGIN EXCLUSIVE")
            incoming = ItemVersion(b"change..", (), 1, "b", RowBody({"id": "a"}, "last"))
            node.put('["item","a"]', incoming.packed, keyspace=report["keyspace"])
            assert "database is locked" in await_reason(node, "retrying")
            wait_until(lambda: "database is locked" in str(read_reports(node, "sync")[0]["problems"]))
            database.execute("COMMIT")
            wait_until(lambda: node.health()["healthy"], TIMEOUT_S)


def test_reported_problems_are_bounded_and_end_with_the_connection(daemons, node, monkeypatch):
    """Bridge problems are limited in number and length, and are cleared when the bridge disconnects.

    A truncated message keeps its end, which has the remedy. File names need not be UTF-8.
    """
    monkeypatch.setattr("peernode.bridges.main_loop.TERMINATION_SIGNALS", ())
    problems = [f"caf\udce9 {'x' * 2000}; rename it", *(f"problem {it}" for it in range(9))]
    fields = {"role": "copy", "pages": 0, "total": 0, "at_ms": 0}
    with ExitStack() as clients:
        for number in range(5):
            client = clients.enter_context(daemons.all[0].connect())
            Bridge(client, "keep", f"/{number}.db", "k", print).report(
                lambda: fields | {"problems": problems}
            )
        first, *_, last = reasons = [it for it in node.health()["reasons"] if "no progress" not in it]
        assert first.startswith("`sql keep /0.db`: caf\\udce9") and first.endswith("; rename it")
        assert len(first) < BRIDGE_PROBLEM_CHARS_MAX + 30
        assert len(reasons) <= BRIDGE_PROBLEMS_SHOWN_MAX + 1 and "more problems" in last
        assert {len(it["problems"]) for it in read_reports(node, "keep")} == {BRIDGE_PROBLEMS_MAX}
    wait_until(lambda: all("has stopped" in it for it in node.health()["reasons"]))
