"""`sql sync` either refuses a PostgreSQL table, or can write its rows."""

from contextlib import closing

import pytest

from peernode.client import PeernodeError

from .postgres_tables import ITEM, watching
from .sync import Database

COLUMNS = "CREATE TABLE item (id text NOT NULL, n int, note text"
DEFERRABLE = {
    "primary key": f"{COLUMNS}, CONSTRAINT late PRIMARY KEY (id) DEFERRABLE)",
    "initially deferred": f"{COLUMNS}, CONSTRAINT late PRIMARY KEY (id) INITIALLY DEFERRED)",
    "unique as the key": f"{COLUMNS}, CONSTRAINT late UNIQUE (id) DEFERRABLE)",
    "unique beside the key": f"{ITEM}; ALTER TABLE item ADD CONSTRAINT late UNIQUE (id) DEFERRABLE",
    "exclusion": f"{ITEM}; ALTER TABLE item ADD CONSTRAINT late EXCLUDE (id WITH =) DEFERRABLE",
}
AUDIT = f"{ITEM}; CREATE TABLE audit (id text); CREATE RULE audited AS ON"
WRITABLE = {
    "update rule": f"{AUDIT} UPDATE TO item DO ALSO INSERT INTO audit VALUES (new.id)",
    "insert rule": f"{AUDIT} INSERT TO item DO ALSO INSERT INTO audit VALUES (new.id)",
    "rule for replicas": f"{AUDIT} INSERT TO item DO ALSO INSERT INTO audit VALUES (new.id);"
    " ALTER TABLE item ENABLE ALWAYS RULE audited",
    "exclusion": f"{ITEM}; ALTER TABLE item ADD EXCLUDE (id WITH =)",
    "deferrable foreign key": f"{ITEM}; ALTER TABLE item ADD FOREIGN KEY (note) REFERENCES item INITIALLY DEFERRED",
    "generated column": f"{ITEM}; ALTER TABLE item ADD twice int GENERATED ALWAYS AS (2 * n) STORED",
    "partition": f"{ITEM.replace('item', 'whole')} PARTITION BY LIST (id);"
    " CREATE TABLE item PARTITION OF whole DEFAULT",
}


@pytest.fixture
def database(server):
    with closing(Database(server.database())) as opened:
        yield opened


@pytest.mark.parametrize("shape", DEFERRABLE)
def test_a_deferrable_constraint_is_refused(database, shape):
    """The error names the constraint and the remedy."""
    database.script(DEFERRABLE[shape])
    with (
        pytest.raises(PeernodeError, match="late is DEFERRABLE") as refusal,
        watching(database.address, "item"),
    ):
        pass
    assert "NOT DEFERRABLE" in refusal.value.hint


@pytest.mark.parametrize("shape", WRITABLE)
def test_an_accepted_table_receives_rows(database, shape):
    """An incoming insert, update and delete are applied."""
    database.script(WRITABLE[shape])
    with watching(database.address, "item") as (backend, table):
        for row, expected in (({"n": 1}, [("a", 1)]), ({"n": 2}, [("a", 2)]), (None, [])):
            with backend.transaction(writes=True):
                backend.write(table, ("a",), row)
            assert database("SELECT id, n FROM item") == expected


def test_a_new_rule_or_constraint_is_a_change_of_the_schema(database):
    """A running bridge describes the table again, so that it adapts to a rule, and pauses for a deferrable key."""
    database.script(ITEM)
    with watching(database.address, "item") as (backend, _):
        for change in (
            "CREATE RULE told AS ON UPDATE TO item DO ALSO NOTIFY changed",
            "ALTER TABLE item DROP CONSTRAINT item_pkey, ADD PRIMARY KEY (id) DEFERRABLE",
        ):
            before = backend.schema_version()
            database.script(change)
            assert backend.schema_version() != before
