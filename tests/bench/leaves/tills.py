"""Makes sales in tills, and compares tills with their copies."""

import sqlite3
import zlib
from contextlib import closing, suppress
from pathlib import Path
from random import Random

from .machines import PATIENCE_S

SCHEMA = """
    PRAGMA journal_mode = WAL;
    CREATE TABLE sale (id INTEGER PRIMARY KEY AUTOINCREMENT, receipt, at, total);
    CREATE INDEX sale_at ON sale (at);
    CREATE TABLE line (sale, item, cents);
    CREATE INDEX line_sale ON line (sale);
"""
HEADER_BYTES = 100
"""The header of a SQLite file, which has counters that differ between a till and its copy."""


class Till:
    """The database of a shop's till, held open as its software would."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(exist_ok=True)
        is_new, self.path, self._random = not path.exists(), path, Random()
        self._database = sqlite3.connect(path, timeout=PATIENCE_S)
        if is_new:
            self._database.executescript(SCHEMA)

    def close(self) -> None:
        self._database.close()

    def sell(self, count: int = 1) -> int:
        """Commit sales of three items each in one transaction, and return the id of the last one."""
        random, database = self._random, self._database
        with database:
            for _ in range(count):
                lines = [(random.randrange(2000), random.randrange(5000)) for _ in range(3)]
                sale = database.execute(
                    "INSERT INTO sale VALUES (NULL, ?, strftime('%Y-%m-%d %H:%M:%f'), ?)",
                    (random.randbytes(16).hex(), sum(cents for _, cents in lines)),
                ).lastrowid
                database.executemany("INSERT INTO line VALUES (?, ?, ?)", [(sale, *it) for it in lines])
        return sale


def last_sale(path: Path) -> int | None:
    """Return the id of the last sale in a database, or None if it cannot be read yet."""
    with suppress(sqlite3.OperationalError), opened(path) as database:
        return database.execute("SELECT max(id) FROM sale").fetchone()[0]
    return None


def checksum_of(path: Path) -> int:
    """Return a checksum of all pages of a database, as SQLite reads them."""
    with opened(path) as database:
        return zlib.crc32(memoryview(database.serialize())[HEADER_BYTES:])


def opened(path: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True, timeout=PATIENCE_S))
