"""A PostgreSQL server of its own for tests, on a socket in its folder."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

from ...waiting import wait_until

INITDB = shutil.which("initdb") or max(
    map(str, Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None
)


def driver():
    """Import psycopg. It needs libpq, a system library that the tests with SQLite must do without."""
    import psycopg

    return psycopg


class Postgres:
    def __init__(self, folder: str) -> None:
        self._folder = folder

    def url(self, database: str = "postgres", user: str = "postgres") -> str:
        return f"postgresql://{user}@/{database}?host={quote(self._folder)}"

    def database(self) -> str:
        """The address of a new one."""
        name = f"d{os.urandom(4).hex()}"
        with driver().connect(self.url(), autocommit=True) as server:
            server.execute(f"CREATE DATABASE {name}")
        return self.url(name)

    def answers(self) -> bool:
        try:
            driver().connect(self.url()).close()
        except driver().OperationalError:
            return False
        return True


@contextmanager
def postgres() -> Iterator[Postgres]:
    assert INITDB is not None, "this needs the server of PostgreSQL: apt-get install postgresql"
    how = {
        "user": "nobody" if os.geteuid() == 0 else None,
        "cwd": "/",
        "stdout": subprocess.DEVNULL,
    }  # not as root
    with tempfile.TemporaryDirectory(prefix="pg-") as folder:
        if how["user"]:
            shutil.chown(folder, how["user"])
        options = ["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"]
        subprocess.run([INITDB, *options, folder], check=True, **how)
        line = [Path(INITDB).resolve().with_name("postgres"), "-D", folder, "-k", folder, "-h", "", "-F"]
        with subprocess.Popen(line, stderr=subprocess.DEVNULL, **how) as server:
            try:
                wait_until(Postgres(folder).answers, 30, "PostgreSQL")
                yield Postgres(folder)
            finally:
                server.send_signal(signal.SIGINT)
