"""Fills a node with keys, and corrupts its database."""

import sqlite3
from contextlib import closing

from ...soak.bit_flips import CONTENTS, PAGE_BYTES
from ..harness.daemons import Daemon, Daemons

NO_STARTUP_CHECK = (
    "from peernode.runtime import integrity_checks as checks; checks.CHECK_AT_START_BYTES_MAX = 0\n"
)

LEAF_OF_INDEX, LEAF_OF_TABLE = 10, 13


def filled_node(daemons: Daemons) -> Daemon:
    """Return a stopped node whose database contains all the test keys."""
    a = daemons("a").start()
    with a.connect() as node:
        node.call_many(("kv.put", {"key": key, "value": value}) for key, value in CONTENTS.items())
    a.terminate()
    return a


def flip_in_page_header(daemon: Daemon, kind: int, byte: int, bit: int) -> None:
    """Flip a header bit in each page of type `kind` that contains key/1500, the middle key.

    If `bit` is 0, the lowest set bit is cleared. See https://sqlite.org/fileformat2.html#b_tree_pages.
    """
    database = daemon.directory / "store.sqlite"
    content = bytearray(database.read_bytes())
    pages = range(0, len(content), PAGE_BYTES)
    for offset in [
        offset
        for offset in pages
        if content[offset] == kind and b"key/1500" in content[offset : offset + PAGE_BYTES]
    ]:
        content[offset + byte] ^= bit or content[offset + byte] & -content[offset + byte]
    database.write_bytes(content)


def hide_keys(daemon: Daemon) -> None:
    """Lower the cell count of a page in each key index, so that scans miss some keys."""
    flip_in_page_header(daemon, LEAF_OF_INDEX, 4, 0)
    with closing(sqlite3.connect(daemon.directory / "store.sqlite")) as connection:
        assert len(connection.execute("SELECT key FROM entry ORDER BY keyspace, key").fetchall()) < len(
            CONTENTS
        )
