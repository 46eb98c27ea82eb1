"""Tests that the writing connection keeps no copies of the values that it has stored."""

from contextlib import closing

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry, RecordRow
from peernode.store.changes import Changes
from peernode.store.database_file import open_writer
from peernode.store.table_writer import ChangeWriter
from peernode.system.memory import release_free_memory, resident_bytes

VALUE = bytes(40_000)


def entry(number):
    return Entry(7, b"%d" % number, 1, bytes(16), 1, number + 1, VALUE)


def record(number):
    return RecordRow("votes", b"%d" % number, VALUE)


@pytest.mark.parametrize(
    ("row", "counts", "query"),
    [
        (entry, range(1, 41), "SELECT count(*), min(length(value)) FROM entry"),
        (record, range(1, 41), "SELECT count(*), min(length(value)) FROM record"),
        (entry, [512], "SELECT count(*), min(length(value)) FROM entry"),
    ],
)
def test_cached_statements_keep_no_large_values(tmp_path, row, counts, query) -> None:
    """Each number of rows has its own cached statement, to which SQLite binds copies of the values."""
    with closing(open_writer(tmp_path / "store.sqlite", cache_bytes=1 << 20)) as connection:
        connection.execute("PRAGMA synchronous=OFF")
        writer = ChangeWriter(connection)
        release_free_memory()
        before = resident_bytes()
        for count in counts:
            connection.execute("BEGIN")
            writer.write(Changes([Stage(1, tuple(map(row, range(count))))]))
            connection.execute("COMMIT")
        release_free_memory()
        assert resident_bytes() - before < sum(counts) * len(VALUE) / 2
        assert connection.execute(query).fetchone() == (max(counts), len(VALUE))
