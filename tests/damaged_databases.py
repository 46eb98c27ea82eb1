"""Makes SQLite databases that are damaged, and sound ones that SQLite's checks report or cannot examine."""

import sqlite3
from contextlib import closing

SALES = """
CREATE TABLE sale (id INTEGER PRIMARY KEY, item TEXT);
CREATE INDEX sale_item ON sale (item);
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 150)
INSERT INTO sale SELECT i, 'Item ' || i FROM n;
"""
PAGE_BYTES, SECTOR_BYTES = 4096, 512

REPORTED = {
    "real_default": "ALTER TABLE sale ADD COLUMN vat REAL NOT NULL DEFAULT 0.19",
    "without_rowid": "CREATE TABLE stock (count INT NOT NULL, note, item TEXT, shop, PRIMARY KEY (shop, item)) "
    "WITHOUT ROWID; INSERT INTO stock VALUES (1, NULL, 'tea', 2);"
    "CREATE TABLE price (note TEXT, item TEXT PRIMARY KEY) WITHOUT ROWID; INSERT INTO price VALUES (NULL, 'tea')",
    "redefined_function": "CREATE INDEX sale_lower ON sale (lower(item))",
    "redefined_in_a_filter": "CREATE INDEX sale_some ON sale (item) WHERE lower(item) GLOB 'item*' OR id > 0 "
    "AND lower(item) GLOB 'iTEM*'",
    "redefined_in_a_column": "ALTER TABLE sale ADD COLUMN low AS (lower(item)); CREATE INDEX sale_low ON sale (low)",
    "indexed_default": "ALTER TABLE sale ADD tip REAL DEFAULT 1; ALTER TABLE sale ADD code TEXT DEFAULT 7;"
    "CREATE INDEX sale_tip ON sale (tip, code)",
}
"""Migrations of a sound database after which some or all versions of SQLite have findings."""
UNSUPPORTED = {
    "own_function": "CREATE INDEX sale_own ON sale (own(item))",
    "own_collation": "CREATE INDEX sale_own ON sale (item COLLATE own)",
    "newer_syntax": "CREATE TABLE later (a); PRAGMA writable_schema=ON;"
    "UPDATE sqlite_master SET sql = sql || ' WITH FEATURES OF 2040' WHERE name = 'later'",
}
"""Migrations after which only the application can check all of its database."""


def migrate(path, script):
    """Run `script` as an application that has its own functions and collation."""
    with closing(sqlite3.connect(path)) as connection:
        for name in ("lower", "own"):
            connection.create_function(name, 1, str.swapcase, deterministic=True)
        connection.create_collation("own", lambda one, other: (one < other) - (one > other))
        connection.executescript(script)


def zero_a_sector(path):
    """Overwrite the start of the page that holds the sales."""
    _overwrite(path, _offset_of(path, "sale"), bytes(SECTOR_BYTES))


def lose_an_index_write(path):
    """Add a sale, and put the earlier page of its index back."""
    offset = _offset_of(path, "sale_item")
    stale = path.read_bytes()[offset : offset + PAGE_BYTES]
    migrate(path, "INSERT INTO sale (item) VALUES ('Late')")
    _overwrite(path, offset, stale)


def lose_an_index_update(path):
    """Change a sale, and put the earlier page of its index back, which has as many entries."""
    offset = _offset_of(path, "sale_item")
    stale = path.read_bytes()[offset : offset + PAGE_BYTES]
    migrate(path, "UPDATE sale SET item = 'Late' WHERE id = 150")
    _overwrite(path, offset, stale)


def orphan_an_index(path):
    """Commit a transaction that leaves the page of an index without an owner, which a sender sends like any other."""
    migrate(path, "PRAGMA writable_schema=ON; DELETE FROM sqlite_master WHERE name = 'sale_item'")


def _offset_of(path, name):
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA writable_schema=ON")
        (page,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (name,)).fetchone()
    return (page - 1) * PAGE_BYTES


def _overwrite(path, offset, content):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)
