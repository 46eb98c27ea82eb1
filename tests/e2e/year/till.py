"""A shop's till, which uses SQLite as frameworks do. As a program, it runs each line of its input on a file."""

import json
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from itertools import cycle
from pathlib import Path
from random import Random

import apsw

SCHEMA = """
    CREATE TABLE sale (
        id INTEGER PRIMARY KEY AUTOINCREMENT, total INTEGER NOT NULL CHECK (total >= 0), details TEXT,
        state TEXT NOT NULL DEFAULT 'open', customer TEXT AS (json_extract(details, '$.customer'))
    );
    CREATE INDEX open_sale ON sale (customer) WHERE state = 'open';
    CREATE TABLE line (id INTEGER PRIMARY KEY, sale INTEGER REFERENCES sale ON DELETE CASCADE, item TEXT);
    CREATE TABLE sold (count INTEGER NOT NULL, item TEXT PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE session (token TEXT PRIMARY KEY, content BLOB);
    CREATE VIRTUAL TABLE search USING fts5(details);
    CREATE TRIGGER index_sale AFTER INSERT ON sale BEGIN INSERT INTO search VALUES (new.details); END;
"""
OWN_FUNCTIONS = "CREATE INDEX by_initial ON sale (initial(details), state COLLATE backwards);"
"""An index that only a program with the till's function and collation can maintain or check."""
SALE = """
    INSERT INTO sale (total, details) VALUES ({number}, json_object('customer', 'customer {number}'));
    INSERT INTO line (sale, item) SELECT max(id), 'item {item}' FROM sale;
    INSERT INTO sold VALUES (1, 'item {item}') ON CONFLICT (item) DO UPDATE SET count = count + 1;
    SAVEPOINT mistake; DELETE FROM line; ROLLBACK TO mistake; RELEASE mistake;
"""
PAYMENT = "UPDATE sale SET state = 'paid {number}' WHERE id = (SELECT max(id) FROM sale);"
CANCELLATION = "DELETE FROM sale WHERE id = (SELECT max(id) FROM sale);"
LOGIN = "REPLACE INTO session VALUES ('token {number}', zeroblob(6000));"
LOGOUT = "DELETE FROM session WHERE rowid = (SELECT max(rowid) FROM session);"
WORK = (SALE, SALE, SALE, PAYMENT, CANCELLATION, LOGIN, LOGOUT)


class Till:
    """A till's process, and a database in memory that has all that the process has confirmed.

    Its starts alternate between Python's SQLite, which peernode uses too, and the build inside `apsw`.
    """

    def __init__(self, file: Path, random: Random) -> None:
        self.file, self._random = file, random
        self._confirmed = connect(":memory:")
        self._process: subprocess.Popen[str] | None = None
        self._builds = cycle(("apsw", "sqlite3"))
        self._lock = threading.RLock()

    def start(self) -> None:
        with self._lock:
            pipe = subprocess.PIPE
            command = [sys.executable, "-I", __file__, self.file, next(self._builds)]
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)

    def stop(self, *, is_crash: bool = False) -> None:
        with self._lock:
            if self._process is not None:
                if is_crash:
                    self._process.kill()
                self._process.communicate()
                self._process = None

    def work(self, *transactions: str) -> None:
        """Commit these transactions, or a random one, if the till is running."""
        with self._lock:
            for template in (transactions or [self._random.choice(WORK)]) if self._process else ():
                values = {"number": self._random.randrange(10**6), "item": self._random.randrange(20)}
                self.execute(f"BEGIN IMMEDIATE; {template.format(**values)} COMMIT;")

    def execute(self, script: str) -> None:
        with self._lock:
            print(json.dumps(script), file=self._process.stdin, flush=True)
            assert self._process.stdout.readline(), f"the till has failed at: {script}"
            self._confirmed.executescript(script)

    def execute_on_copy(self, copy: Path, script: str) -> None:
        """Change a file that is about to replace the till's."""
        with self._lock, closing(connect(copy)) as database:
            database.executescript(script)
            self._confirmed.executescript(script)

    def confirmed_rows(self) -> set[tuple]:
        with self._lock:
            return rows_of(self._confirmed)

    def close(self) -> None:
        self.stop(is_crash=True)
        self._confirmed.close()


def connect(file: Path | str) -> sqlite3.Connection:
    database = sqlite3.connect(file, timeout=60, isolation_level=None, check_same_thread=False, uri=True)
    database.create_function("initial", 1, initial, deterministic=True)
    database.create_collation("backwards", backwards)
    database.execute("PRAGMA foreign_keys = ON")
    return database


def connect_with_apsw(file: str) -> apsw.Connection:
    database = apsw.Connection(file)
    database.set_busy_timeout(60_000)
    database.create_scalar_function("initial", initial, 1, deterministic=True)
    database.create_collation("backwards", backwards)
    database.execute("PRAGMA foreign_keys = ON")
    return database


def initial(text: str) -> str:
    return text[-4:]


def backwards(left: str, right: str) -> int:
    return (left < right) - (left > right)


def rows_of(database: sqlite3.Connection) -> set[tuple]:
    """Return each row of the till's tables, after the name of its table."""
    tables = ("sale", "line", "sold", "session", "search")
    return {(table, *row) for table in tables for row in database.execute(f"SELECT * FROM {table}")}


if __name__ == "__main__":
    is_apsw = sys.argv[2] == "apsw"
    with closing((connect_with_apsw if is_apsw else connect)(sys.argv[1])) as opened:
        for line in sys.stdin:
            (opened.execute if is_apsw else opened.executescript)(json.loads(line)).fetchall()
            print("done", flush=True)
