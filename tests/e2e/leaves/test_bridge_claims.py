"""No command claims that the cluster has a bridge's data, or that it is the cluster's, without evidence."""

import json
import os
import re
import signal
import sqlite3
import threading
from contextlib import closing
from itertools import count, takewhile
from pathlib import Path

import pytest

from peernode.cli import unit_files
from peernode.cli.root import run

from ...waiting import wait_until
from ..harness.leaves import start_leaf
from ..harness.patched_daemon import patched
from .fleets import Fleet, database, fleet, query

__all__ = ["fleet"]

IMPATIENT = patched("import peernode.admin.claims.bridges as it; it.BRIDGE_ANSWER_S = 2.5")
SALES = "CREATE TABLE sale (id text PRIMARY KEY)"


def stop_reasons(fleet: Fleet, node: str) -> str:
    result = fleet.command(node, "ok-to-stop", "--json")
    reasons = json.loads(result.stdout)["reasons"]
    assert result.returncode == (8 if reasons else 0)
    return "\n".join(reasons)


def await_ok_to_stop(fleet: Fleet, node: str) -> None:
    result = fleet.command(node, "ok-to-stop", "--wait", "25s")
    assert result.returncode == 0, result.stdout


def test_a_cut_off_leaf_does_not_claim_the_version_of_the_cluster(fleet: Fleet, tmp_path: Path) -> None:
    """That holds although the file equals the leaf's own keys."""
    fleet.leaf("shop", "write till", "write docs", till="lww", docs="manual")
    till = database(tmp_path / "till.db", f"{SALES}; INSERT INTO sale VALUES (0)")
    fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only").wait_for_output("sends")
    fleet.start("shop", "files", tmp_path / "docs", "-k", "docs").wait_for_output("synchronizing")

    def equal(command: str) -> list[bool]:
        document = fleet.command("shop", command, "status", "--json").stdout
        return [it == "true" for it in re.findall(r'"equal": ?(\w+)', document)]

    fleet.wait_for(lambda: fleet.command("shop", "sql", "verify", till).returncode == 0)
    fleet.wait_for(lambda: equal("files") == equal("sql") == [True])
    fleet.hub.terminate()
    fleet.wait_for(lambda: fleet.command("shop", "health").returncode == 8)
    assert (equal("files"), equal("sql")) == ([False], [False])
    verified = fleet.command("shop", "sql", "verify", till)
    assert (verified.returncode, "may differ" in verified.stdout) == (8, True)
    recovered = fleet.command("shop", "sql", "recover", "-k", "till", "--take-over", "--to", tmp_path / "new")
    assert (recovered.returncode, "may have a later version" in recovered.stderr) == (8, True)


def test_a_leaf_with_a_silent_member_does_not_claim_its_version(fleet: Fleet, tmp_path: Path) -> None:
    """The link still counts as connected."""
    fleet.leaf("shop", "write till", till="lww")
    till = database(tmp_path / "till.db", f"{SALES}; INSERT INTO sale VALUES (0)")
    fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only").wait_for_output("sends")
    await_ok_to_stop(fleet, "shop")
    os.kill(fleet.hub.pid, signal.SIGSTOP)
    try:
        assert fleet.command("shop", "sql", "recover", "-k", "till", "--to", tmp_path / "new").returncode == 8
        assert fleet.command("shop", "sql", "verify", till).returncode == 8
    finally:
        os.kill(fleet.hub.pid, signal.SIGCONT)


def test_a_sender_that_holds_sales_back_prevents_a_stop(fleet: Fleet, tmp_path: Path) -> None:
    """The leaf has uploaded all its keys. Once the answer is yes, the hub has every sale."""
    fleet.leaf("shop", "write till", till="lww", prefix=IMPATIENT)
    till = database(tmp_path / "till.db", f"{SALES}; INSERT INTO sale VALUES (0)")
    fleet.start("shop", "sql", "keep", till, "-k", "till", "--send-only").wait_for_output("sends")
    await_ok_to_stop(fleet, "shop")
    (lock := tmp_path / "till.db.lock").mkdir()  # the lock of SQLite's dotfile VFS
    query(till, "INSERT INTO sale VALUES (1)")
    wait_until(lambda: "holds changes back" in stop_reasons(fleet, "shop"))
    assert not json.loads(fleet.command("shop", "sync", "status", "--json").stdout)["in_sync"]
    assert f"sql keep {till}" in fleet.command("shop", "leave").stderr
    lock.rmdir()
    await_ok_to_stop(fleet, "shop")
    assert fleet.command("hub", "sql", "recover", "-k", "till", "--to", tmp_path / "new").returncode == 0
    assert query(tmp_path / "new", "SELECT count(*) FROM sale") == [(2,)]


def test_files_and_sql_sync_are_asked_afresh(fleet: Fleet, tmp_path: Path) -> None:
    """Their last reports show nothing pending. One is suspended, and a file of the other is too large."""
    fleet.leaf("shop", "write docs", "write rows", docs="manual", rows="manual", prefix=IMPATIENT)
    docs, stock = tmp_path / "docs", database(tmp_path / "stock.db", SALES)
    rows = fleet.start("shop", "sql", "sync", stock, "--table", "sale", "-k", "rows")
    fleet.start("shop", "files", docs, "-k", "docs", "--max-file-size", "1MiB").wait_for_output(
        "synchronizing"
    )
    rows.wait_for_output("syncing")
    await_ok_to_stop(fleet, "shop")
    with closing(sqlite3.connect(stock, timeout=20, isolation_level=None)) as application:
        application.execute("BEGIN EXCLUSIVE")  # so that the bridge is not suspended with a lock
        rows.process.send_signal(signal.SIGSTOP)
        application.execute("INSERT INTO sale VALUES (1)")
        application.execute("COMMIT")
    (docs / "large").write_bytes(bytes(2 << 20))
    reasons = stop_reasons(fleet, "shop")
    assert (f"sql sync {stock}" in reasons, f"files {docs}" in reasons) == (True, True)
    rows.process.send_signal(signal.SIGCONT)
    (docs / "large").write_bytes(b"small")
    await_ok_to_stop(fleet, "shop")
    with fleet.hub.connect() as hub:
        assert hub.get("large", keyspace="docs") and list(hub.scan('["sale"', keyspace="rows"))


def test_changes_after_the_question_do_not_keep_a_node_from_stopping(fleet: Fleet, tmp_path: Path) -> None:
    """A new file appears before the one before it has settled, so the bridge is never idle."""
    fleet.leaf("shop", "write docs", docs="manual")
    docs, is_done = tmp_path / "docs", threading.Event()
    fleet.start("shop", "files", docs, "-k", "docs").wait_for_output("synchronizing")

    def write_files() -> None:
        for number in takewhile(lambda _: not is_done.wait(0.1), count()):
            (docs / str(number)).write_bytes(b"1")

    (docs / "earlier").write_bytes(b"1")
    (writer := threading.Thread(target=write_files)).start()
    try:
        await_ok_to_stop(fleet, "shop")
    finally:
        is_done.set()
        writer.join()
    with fleet.hub.connect() as hub:
        assert hub.get("earlier", keyspace="docs")


def test_a_leaf_remembers_stopped_bridges_until_they_are_dismissed(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One was ended by hand, and one has failed at its start. The hub learns why, also after a restart."""
    leaf = fleet.leaf("shop", "write docs", docs="manual")
    docs, till = tmp_path / "docs", database(tmp_path / "till.db", SALES)
    words = ["files", str(docs), "-k", "docs", "--node", "shop"]
    bridge = fleet.start("shop", *words[:-2])
    bridge.wait_for_output("synchronizing")
    assert bridge.stop() == 0
    assert fleet.command("shop", "sql", "keep", till, "-k", "typo", "--send-only").returncode == 7
    leaf.kill()
    start_leaf(leaf)
    reasons = stop_reasons(fleet, "shop")
    assert f"`files {docs}`: it has stopped" in reasons and f"`sql keep {till}`: it has stopped" in reasons
    with fleet.hub.connect() as hub:
        (row,) = wait_until(lambda: [it for it in hub.call("leaf.list")["items"] if len(it["problems"]) == 2])
    assert [(it["keyspace"], it["state"]) for it in row["bridges"]] == [
        ("docs", "stopped"),
        ("typo", "stopped"),
    ]
    assert "SIGTERM" in row["problems"][0] and "this node is a leaf" in row["problems"][1]

    (units := tmp_path / "units").mkdir()
    (tmp_path / "systemctl").write_text(f'#!/bin/sh\necho "$1" >>{tmp_path}/calls\necho StatusText=running\n')
    (tmp_path / "systemctl").chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        patch.setenv("PEERNODE_HOME", str(fleet.daemons.home))
        patch.setattr(unit_files, "DIRECTORY", units)
        assert [run(["service", it, *words]) for it in ("--install", "--uninstall", "--uninstall")] == [
            0,
            0,
            3,
        ]
    assert [it for it in (tmp_path / "calls").read_text().split() if it != "show"] == [
        "enable",
        "restart",
        "disable",
        "reset-failed",
        "daemon-reload",
    ]
    assert list(units.iterdir()) == []
    assert fleet.command("shop", "health", "--seen").stderr.split("acknowledged: ")[1:] == [
        f"`sql keep {till}` has stopped\n"
    ]
    await_ok_to_stop(fleet, "shop")


@pytest.mark.long
def test_a_member_forgets_only_a_bridge_that_was_ended_with_nothing_unsent(
    fleet: Fleet, tmp_path: Path
) -> None:
    """A killed bridge and one with a skipped file stay expected, until they run again."""

    def stopped() -> int:
        return stop_reasons(fleet, "hub").count("it has stopped")

    docs, stock, till = (
        tmp_path / "docs",
        database(tmp_path / "a.db", SALES),
        database(tmp_path / "b.db", SALES),
    )
    files = fleet.start("hub", "files", docs, "--max-file-size", "1MiB")
    rows = fleet.start("hub", "sql", "sync", stock, "--table", "sale")
    sender = fleet.start("hub", "sql", "keep", till, "--send-only")
    for bridge, text in (files, "synchronizing"), (rows, "syncing"), (sender, "sends"):
        bridge.wait_for_output(text)
    (docs / "large").write_bytes(bytes(2 << 20))
    files.stop()
    rows.kill()
    sender.stop()
    assert stopped() == 2
    (docs / "large").unlink()
    for bridge, text in (files, "synchronizing"), (rows, "syncing"):
        bridge.start()
        bridge.wait_for_output(text)
    wait_until(lambda: "`" not in stop_reasons(fleet, "hub"))
    assert (files.stop(), rows.stop(), stopped()) == (0, 0, 0)
