"""`sql sync`: a database that is restored or copied catches up, and reverts no row elsewhere."""

import shutil

import pytest

from ...waiting import wait_until
from .pairs import SqliteFile, start_pair, statuses
from .running import TIMEOUT_S
from .sync import RESTORES, SCHEMA, restore_file


@pytest.mark.long(except_for=["running"])
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "killed"])
def test_a_restored_file_catches_up(bridges, is_running):
    """A SQLite file restored from a backup catches up without corruption or conflicts.

    The application is stopped, but the administrator ignores the WAL that the bridge keeps open.
    """
    one, two = start_pair(bridges)
    rows = {f"k{it:03}": "x" * 100 for it in range(150)}
    one.put(**rows)
    two.has(**rows)
    for number, how in enumerate(RESTORES):
        backup = one.backup()
        changed = {f"k{number:03}": how} | {f"{how}{it}": "x" * 100 for it in range(60)}
        one.put(**changed)
        two.has(**rows | changed)
        one("DELETE FROM item WHERE id = ?", f"k14{number}")
        rows |= changed
        del rows[f"k14{number}"]
        two.has(**rows)
        wait_until(lambda: not one("SELECT * FROM _pn_log"), TIMEOUT_S, "an empty change log")
        if not is_running:
            bridges.all[0].kill()
        restore_file(backup, one.path, how)
        if not is_running:
            bridges.restart_killed()
        two.put(live=how)
        rows["live"] = how
        for file in (one, two):
            file.has(**rows)
            assert file("PRAGMA integrity_check") + file("SELECT * FROM _pn_conflicts") == [("ok",)]


def test_a_change_that_was_pending_in_a_backup_does_not_win_later(bridges):
    """A change that was still unsent in a backup does not override later changes.

    Under the policy `first` it would win as the earliest change, both after a restore and on a new machine.
    """
    one, two = start_pair(bridges, "--policy", "first")
    one.put(edited="first", deleted="first")
    two.has(edited="first", deleted="first")
    assert bridges.all[0].stop() == 0
    one.put(edited="pending", deleted="pending")
    backup = one.backup()
    one.put(edited="newest")
    one("DELETE FROM item WHERE id != 'edited'")
    bridges.all[0].start()
    two.has(edited="newest")
    (node,) = bridges.cluster.clients("n3")
    state = dict(one("SELECT * FROM _pn_state"))
    ((pending_ms,),) = SqliteFile(backup)("SELECT max(at_ms) FROM _pn_log")
    wait_until(
        lambda: (
            (it := node.get(f"sent/{state.get('bridge')}", keyspace="bridges")) and int(it.value) > pending_ms
        ),
        TIMEOUT_S,
    )

    clone = SqliteFile(shutil.copy(backup, bridges.directory / "n3/c.db"))
    bridges.start("n3", "sql", "sync", clone.path, "--table", "item", "--policy", "first")
    clone.has(edited="newest")
    SqliteFile(backup).put(undone="pending")
    SqliteFile(backup)(
        "UPDATE _pn_log SET at_ms = ?", pending_ms
    )  # as if the original had inserted and deleted it
    restore_file(backup, one.path, ".restore")
    one.wait_for_rows("SELECT key FROM _pn_rows WHERE held IS NOT NULL", [(b'["item","undone"]',)])
    one.has(edited="newest", undone="pending")
    for file in (two, clone):
        file.has(edited="newest")


def test_rolling_column_rename_keeps_the_later_value(bridges):
    """When a column is renamed in one database at a time, updates under both the old and new name survive."""
    one, two = start_pair(bridges)
    one("INSERT INTO item VALUES ('a', '', 1), ('b', '', 2)")
    two.has(a="", b="")
    arrived = "SELECT count(*) FROM _pn_rows WHERE instr(known, CAST(? AS blob))"
    two("ALTER TABLE item RENAME amount TO total")
    one.wait_for_rows(arrived.replace("?", "'total'"), [(2,)])
    two("UPDATE item SET total = 'by two' WHERE id = 'a'")
    one("UPDATE item SET amount = 'by one' WHERE id = 'b'")
    for file in (one, two):
        file.wait_for_rows(arrived.replace("?", "'by '"), [(2,)])
    one("ALTER TABLE item RENAME amount TO total")
    for file in (two, one):
        file.wait_for_rows("SELECT total FROM item ORDER BY id", [("by two",), ("by one",)])


def test_readded_column_is_filled_from_the_cluster_and_logged(bridges):
    """A column that is dropped and added again is filled from the cluster, and the bridge logs this.

    A migration may have been rolled back in one database only, so the empty column must not overwrite the cluster's
    values.
    """
    one, two = start_pair(bridges)
    one("INSERT INTO item VALUES ('a', '', 1)")
    two.has(a="")
    two("ALTER TABLE item DROP amount")
    two.wait_for_rows("SELECT value FROM _pn_state WHERE name = 'columns/item'", [('["id", "mark"]',)])
    two("ALTER TABLE item ADD amount int")
    two.wait_for_rows("SELECT amount FROM item", [(1,)])
    bridges.all[1].wait_for_output("the new column item.amount was filled")


def test_an_append_only_table_that_is_reloaded_gets_its_newer_rows_back(bridges):
    """An append-only table that is reloaded from a dump gets its newer rows back.

    No row has reverted content, and most rows remain. The only sign of a restore is that the missing rows are the
    newest.
    """
    one, two = start_pair(bridges)
    rows = dict.fromkeys("abcde", "old")
    one.put(**rows)
    two.has(**rows)
    one("CREATE TABLE dump AS SELECT * FROM item")
    two.put(x="new", y="new")
    one.has(**rows, x="new", y="new")
    one.script(f"DROP TABLE item; {SCHEMA}; INSERT INTO item SELECT * FROM dump")
    for file in (one, two):
        file.has(**rows, x="new", y="new")


def test_a_backfill_is_not_replaced_by_the_default_of_another_database(bridges):
    """A backfill of a new column wins against the column's default in another database.

    The backfilled value is the most common one, so it resembles the filler value of a table rebuild.
    """
    one, two = start_pair(bridges)
    one.put(**dict.fromkeys("abcd", ""))
    two.has(**dict.fromkeys("abcd", ""))
    two("ALTER TABLE item ADD paid int DEFAULT 0")
    one.wait_for_rows("SELECT count(*) FROM _pn_rows WHERE instr(known, CAST('paid' AS blob))", [(4,)])
    one.script("ALTER TABLE item ADD paid int DEFAULT 0; UPDATE item SET paid = 1 WHERE id != 'a'")
    for file in (two, one):
        file.wait_for_rows("SELECT paid FROM item ORDER BY id", [(0,), (1,), (1,), (1,)])


def test_a_backup_from_before_the_first_sync_reverts_no_migration(bridges):
    """Restoring a backup from before the first sync does not revert a later migration.

    Neither the old rows nor the migration's changes have timestamps by which they could be ordered.
    """
    old = SqliteFile(bridges.directory / "old.db")
    old.script(SCHEMA)
    rows = {f"k{it:02}": "old" for it in range(40)}
    old.put(**rows)
    one, two = start_pair(bridges)
    two.put(**rows)
    for file in (one, two):  # a row can arrive before its sender has recorded it as sent
        file.has(**rows)
    two.script(
        "DROP TRIGGER _pn_item_update;\nDROP TRIGGER _pn_item_delete;\n"
        "UPDATE item SET mark = 'migrated';\nDELETE FROM item WHERE id >= 'k25'"
    )
    rows = dict.fromkeys(list(rows)[:25], "migrated")
    one.has(**rows)
    restore_file(old.path, one.path, ".restore")
    for file in (one, two):
        file.has(**rows)


@pytest.mark.parametrize("keeps_triggers", [True, False])
def test_a_table_that_is_reloaded_from_a_dump_is_held(bridges, keeps_triggers):
    """Old rows reloaded from a dump of one table are held instead of replicated.

    The bridge's bookkeeping tables are newer than the rows, so the old content looks like a change.
    """
    one, two = start_pair(bridges)
    one.put(edited="old", deleted="old", same="old", other="old")
    two.has(edited="old", deleted="old", same="old", other="old")
    one("CREATE TABLE dump AS SELECT * FROM item")
    two.script(
        "UPDATE item SET mark = 'new' WHERE id = 'edited'; UPDATE item SET id = 'added' WHERE id = 'deleted'"
    )
    rows = {"edited": "new", "added": "old", "same": "old", "other": "old"}
    one.has(**rows)
    if keeps_triggers:
        one.unlogged("DELETE FROM item; INSERT INTO item SELECT * FROM dump")
    else:
        one.script(f"DROP TABLE item; {SCHEMA}; INSERT INTO item SELECT * FROM dump")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(2 + keeps_triggers,)])
    assert "as in a restore" in statuses(bridges, one)["edited"][1]
    two.has(**rows)
    one("UPDATE item SET mark = mark WHERE id = 'deleted'")
    bridges.command("sql", "verify", one.path, "--repair")
    for file in (one, two):
        file.has(**rows, deleted="old")
    assert '"old"' in one("SELECT lost FROM _pn_conflicts")[0][0]


def test_a_repair_spares_held_rows_that_were_written_since(bridges):
    """An unsent write of a held row follows the cluster's version, so it does not lose to it under `first`."""
    one, two = start_pair(bridges, "--policy", "first")
    one.put(edited="old", deleted="old", vanished="old")
    two.has(edited="old", deleted="old", vanished="old")
    two.script("UPDATE item SET mark = 'new' WHERE id = 'edited'; DELETE FROM item WHERE id = 'deleted'")
    one.has(edited="new", vanished="old")
    one.unlogged("DELETE FROM item; INSERT INTO item (id, mark) VALUES ('edited', 'old'), ('deleted', 'old')")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(3,)])
    assert bridges.all[0].stop() == 0
    rows = {"edited": "mine", "deleted": "old", "vanished": "mine"}
    one.put(**rows)
    bridges.command("sql", "verify", one.path, "--repair")
    assert one("SELECT * FROM _pn_conflicts") == []
    for file in (one, two):
        file.has(**rows)
