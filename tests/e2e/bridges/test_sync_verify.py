"""`sql sync`: changes that no trigger has logged, `sql verify`, and the evidence behind `sql status`."""

import json
from contextlib import closing
from functools import partial
from random import Random

import pytest

from peernode.bridges.main_loop import read_reports
from peernode.bridges.sql_sync import verify as sync_verify

from ...waiting import wait_until
from .pairs import start_pair, status_labels, statuses
from .running import TIMEOUT_S, wait_for_value
from .sync import Application, Database, check_status


def verify(bridges, file, *options):
    """Run `sql verify`. Return its exit code and the status of each key that differs."""
    result = bridges.command("sql", "verify", file.path, "--json", *options)
    report = json.loads(result.stdout)
    assert report["equal"] == (result.returncode == 0)
    return result.returncode, {"".join(map(str, it["key"])): it["status"] for it in report["differences"]}


def test_bridge_sends_unlogged_changes_and_holds_bulk_deletes(bridges):
    """A running bridge sends changes that no trigger logged, but does not replicate an unlogged bulk delete.

    The table needs several batches. INSERT OR REPLACE removes a row without firing a delete trigger.
    """
    one, two = start_pair(bridges)
    rows = {f"k{it:03}": "first" for it in range(450)}
    one.put(**rows)
    two.has(**rows)
    one.unlogged(
        "UPDATE item SET mark = 'quiet' WHERE id = 'k449'; INSERT INTO item VALUES ('z', 'quiet', 0)"
    )
    one("INSERT OR REPLACE INTO item (rowid, id, mark) SELECT rowid, 'y', 'new' FROM item WHERE id = 'k300'")
    one.put(**{"nul\0key": "cut"})
    rows |= {"k449": "quiet", "z": "quiet", "y": "new", "nul\0key": "cut"}
    del rows["k300"]
    two.has(**rows)
    bridges.all[0].wait_for_output("found a change that no trigger has logged")
    bridges.all[0].wait_for_output('1 delete(s) that no trigger has logged, beginning with ["item","k300"]')

    one.unlogged("DELETE FROM item WHERE id > 'k100'")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(len(rows) - 101,)])
    (node,) = bridges.cluster.clients("n1")

    def problems():
        return [
            it["problems"] for it in read_reports(node, "sync") if it["place"] == str(one.path) and it["held"]
        ]

    assert "sql verify --repair" in wait_until(problems, TIMEOUT_S)[0][0]
    bridges.command("sql", "verify", one.path, "--repair")
    for file in (one, two):
        file.has(**rows)
    wait_for_value(lambda: verify(bridges, one), (0, {}))


@pytest.mark.fast
def test_verify_names_each_difference_and_repairs_it_without_a_bridge(bridges):
    """`sql verify` lists and repairs each difference while the bridge is stopped.

    `sql status` lists the same rows, and never reports a database as synced while its bridge is stopped.
    """
    one, two = start_pair(bridges, change="never_audits")
    rows = dict.fromkeys(("changed", "deleted", "logged", "remote", "same"), "first")
    one.put(**rows)
    two.has(**rows)
    assert bridges.all[0].stop() == 0
    one.unlogged(
        "UPDATE item SET mark = 'quiet' WHERE id = 'changed'; DELETE FROM item WHERE id = 'deleted';"
        "INSERT INTO item VALUES ('added', 'quiet', 0)"
    )
    one.put(logged="second")
    two.put(remote="second", unseen="first")
    expected = dict.fromkeys(("added", "changed", "deleted"), "unlogged")
    expected |= {"logged": "pending", "remote": "incoming", "unseen": "incoming"}
    wait_until(lambda: verify(bridges, one) == (8, expected), TIMEOUT_S, "all differences")
    assert status_labels(bridges, one) == expected | {"": "stopped"}

    assert verify(bridges, one, "--repair") == (0, {})
    for file in (one, two):
        file.has(
            added="quiet", changed="quiet", logged="second", remote="second", same="first", unseen="first"
        )
    assert [status for status, _ in statuses(bridges, one).values()] == ["stopped"]


def test_status_reports_incoming_rows_paused_tables_and_unreachable_members(bridges):
    """`sql status` reports incoming rows that wait for a lock, unreachable members and paused tables."""
    one, two = start_pair(bridges)

    def incoming():
        listed = json.loads(bridges.command("sql", "status", "--json").stdout)["sync"]
        return [it["incoming"] for it in listed if it["place"] == str(two.path)]

    wait_until(lambda: incoming() == [0], TIMEOUT_S)
    with closing(Database(two.path)) as application, application.transaction():
        one.put(a="1", b="1")
        wait_until(lambda: incoming() == [2], TIMEOUT_S, "two incoming rows")
        wait_for_value(lambda: status_labels(bridges, two), {"a": "incoming", "b": "incoming"})
    two.has(a="1", b="1")
    wait_for_value(lambda: bridges.command("sql", "status", two.path).stderr, "all rows are synced\n")

    with bridges.split("n1"):
        wait_until(lambda: "may have changes" in str(statuses(bridges, one)), TIMEOUT_S, "a doubt")
    two("CREATE UNIQUE INDEX second ON item (amount)")
    bridges.all[1].wait_for_output("amount has a unique constraint")
    wait_until(lambda: "amount has a unique constraint" in statuses(bridges, two)[""][1], TIMEOUT_S)


def test_a_listed_conflict_does_not_hide_a_later_difference(bridges):
    """The status shows a new difference in a row that also has a listed conflict.

    An automatically resolved conflict stays listed until an administrator removes it.
    """
    one, two = start_pair(bridges, change="never_audits")
    with bridges.split("n1"):
        for file, mark in ((one, "one"), (two, "two")):
            file.put(remote=mark, local=mark, same=mark)
            file.wait_for_rows("SELECT * FROM _pn_log", [])
    for file in (one, two):
        file.wait_for_rows("SELECT count(*) FROM _pn_conflicts", [(3,)])
    assert bridges.all[0].stop() == 0
    one.unlogged("UPDATE item SET mark = 'quiet' WHERE id = 'local'")
    two.put(remote="later")
    expected = {"": "stopped", "remote": "incoming", "local": "unlogged", "same": "conflict"}
    wait_until(lambda: status_labels(bridges, one) == expected, TIMEOUT_S)


def test_the_schedules_catch_a_status_that_trusts_the_change_log(bridges, monkeypatch):
    """The status check of the fault schedules catches a mutant that lists only logged changes.

    Version 0.2 behaved like this mutant.
    """
    one, two = start_pair(bridges, change="never_audits")
    one.put(k0="first")
    two.has(k0="first")
    (node,) = bridges.cluster.clients("n1")
    with closing(Database(one.path)) as database:
        check = partial(check_status, node, bridges.keyspace, Application(database, "n1", Random(0)))
        wait_until(check, TIMEOUT_S, "the status synced")
        database.unlogged("UPDATE item SET mark = 'quiet'")
        assert not check()
        monkeypatch.setattr(sync_verify, "differences", lambda *_: [])
        with pytest.raises(AssertionError, match="the status says synced"):
            check()


def test_a_key_that_cannot_be_sent_is_held_only_while_its_row_exists(bridges):
    """A row whose key is NULL or too long for the cluster is listed as held until the row is deleted."""
    one, two = start_pair(bridges)
    one.unlogged("INSERT INTO item VALUES (NULL, 'null', 0), (hex(zeroblob(9000)), 'long', 0), ('a', 'a', 0)")
    two.has(a="a")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(2,)])
    assert verify(bridges, one)[0] == 8
    one("DELETE FROM item WHERE mark != 'a'")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(0,)])
