"""A PostgreSQL server and a PgBouncer for tests. Each listens only on a socket in its temporary directory."""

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
PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
UNPRIVILEGED = {"user": "nobody" if os.geteuid() == 0 else None, "cwd": "/", "stdout": subprocess.DEVNULL}
"""Subprocess options that drop root privileges, because PostgreSQL and PgBouncer refuse to run as root."""

MAINTENANCE = (
    "ALTER TABLE item ALTER amount TYPE bigint USING amount + 0",
    "CREATE TEMP TABLE saved ON COMMIT DROP AS TABLE item; DROP TABLE IF EXISTS part; TRUNCATE item;"
    " INSERT INTO item TABLE saved",
    "CREATE TABLE IF NOT EXISTS part (item text REFERENCES item ON DELETE CASCADE);"
    " INSERT INTO part SELECT id FROM item",
)
"""Maintenance scripts that leave the rows of `item` unchanged. The table `part` is not synchronized."""


def driver():
    """Import psycopg lazily, so that the SQLite tests run without the system library libpq."""
    import psycopg

    return psycopg


class Postgres:
    def __init__(self, directory: str) -> None:
        self.directory = directory

    def url(self, database: str = "postgres", user: str = "postgres") -> str:
        return f"postgresql://{user}@/{database}?host={quote(self.directory)}&port=5432"

    def database(self) -> str:
        """Create a database and return its URL."""
        name = f"d{os.urandom(4).hex()}"
        with driver().connect(self.url(), autocommit=True) as server:
            server.execute(f"CREATE DATABASE {name}")
        return self.url(name)

    def accepts_connections(self) -> bool:
        try:
            driver().connect(self.url()).close()
        except driver().OperationalError:
            return False
        return True


@contextmanager
def postgres() -> Iterator[Postgres]:
    assert INITDB is not None, "this needs the server of PostgreSQL: apt-get install postgresql"
    with server_directory() as directory:
        options = ["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"]
        subprocess.run([INITDB, *options, directory], check=True, **UNPRIVILEGED)
        line = [program("postgres"), "-D", directory, "-k", directory, "-h", "", "-p", "5432", "-F"]
        with serving(line, directory, signal.SIGINT) as server:
            yield server


@contextmanager
def pgbouncer(server: Postgres, sessions: int) -> Iterator[Postgres]:
    """Run PgBouncer in transaction mode, with `sessions` server sessions that it uses round-robin."""
    with server_directory() as directory:
        Path(directory, "users").write_text('"postgres" ""\n')
        Path(directory, "ini").write_text(
            f"[databases]\n* = host={server.directory} port=5432\n"
            f"[pgbouncer]\nlisten_addr =\nlisten_port = 5432\nunix_socket_dir = {directory}\n"
            f"auth_type = trust\nauth_file = {directory}/users\n"
            f"pool_mode = transaction\ndefault_pool_size = {sessions}\nserver_round_robin = 1\n"
        )
        with serving([PGBOUNCER, f"{directory}/ini"], directory, signal.SIGTERM) as pool:
            yield pool


def program(name: str) -> Path:
    """Return the path of a program that belongs to the server's version of PostgreSQL."""
    return Path(INITDB).resolve().with_name(name)


@contextmanager
def server_directory() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="pg-") as directory:
        if UNPRIVILEGED["user"]:
            shutil.chown(directory, UNPRIVILEGED["user"])
        yield directory


@contextmanager
def serving(line: list, directory: str, stop: signal.Signals) -> Iterator[Postgres]:
    with subprocess.Popen(line, stderr=subprocess.DEVNULL, **UNPRIVILEGED) as process:
        try:
            wait_until(Postgres(directory).accepts_connections, 30, str(line[0]))
            yield Postgres(directory)
        finally:
            process.send_signal(stop)
