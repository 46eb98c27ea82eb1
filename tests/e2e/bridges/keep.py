"""Run random fault schedules against `sql keep`, with the application bank.py on the writer node.

    python -m tests.e2e.bridges.keep

Readers, each with one connection, must always see the same total balance. After the faults stop, all database files
must be equal, and each committed transfer must be in the database or in a copy that a bridge saved. A simulated
administrator also overwrites the files with backups. Files that the status reports as equal must have the same
rows.
"""

import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random

from peernode.bridges.sql_keep.shared import checksum_query
from peernode.client import PeernodeError

from ...waiting import wait_until
from . import bank
from .running import NODES, TIMEOUT_S, BridgeProcess, Bridges, main, pause_for, repeating

LEASE_S = 1.0
ACCEPTED = "was replaced on the writer"
NOTICE = re.compile(
    "are now replicated|was replaced on the writer|was replaced by a file|was moved or replaced"
)
REPLACED = re.compile(f"{ACCEPTED}|was replaced by a file|version takes its place")
TABLES = ("account", "transfer", "bulk", "sqlite_master")


def rows(path: Path, sql: str) -> list[tuple] | None:
    """Return the rows of a query, or None if the file or table does not exist yet."""
    if not path.exists():
        return None
    with closing(sqlite3.connect(path, timeout=10)) as database:
        try:
            return database.execute(sql).fetchall()
        except sqlite3.OperationalError as error:
            if "no such" not in str(error):
                raise
            return None


def write(path: Path, script: str) -> None:
    with closing(sqlite3.connect(path, timeout=10)) as database:
        database.executescript(script)


def back_up(path: Path, backup: Path) -> Path:
    with closing(sqlite3.connect(path, timeout=10)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)
    return backup


def move(backup: Path, path: Path) -> None:
    subprocess.run(["mv", shutil.copy(backup, path.with_name("incoming")), path], check=True)


def extract(backup: Path, path: Path) -> None:
    archive = backup.with_suffix(".tar")
    with tarfile.open(archive, "w") as writing:
        writing.add(backup, path.name)
    subprocess.run(["tar", "xf", archive, "-C", path.parent], check=True)


RESTORES: dict[str, Callable[[Path, Path], object]] = {
    "cp": lambda backup, path: subprocess.run(["cp", backup, path], check=True),
    "mv": move,
    "tar": extract,
    "dd": lambda backup, path: subprocess.run(
        ["dd", f"if={backup}", f"of={path}", "bs=1M", "conv=notrunc", "status=none"], check=True
    ),
}
"""Ways to put a backup in place of a database without SQLite."""


def saved(directory: Path) -> list[Path]:
    return [it for it in directory.glob("*/*.lost-*") if not it.name.endswith(("-wal", "-shm"))]


@contextmanager
def chaos_enabled() -> Iterator[None]:
    """Allow application writes and injected bridge crashes for the duration of the block."""
    calm = Path(os.environ["PEERNODE_HOME"], "calm")
    calm.unlink(missing_ok=True)
    try:
        yield
    finally:
        calm.touch()


@contextmanager
def flag_file(name: str) -> Iterator[None]:
    """Create a flag file for the duration of the block. The applications or bridges poll for it."""
    flag = Path(os.environ["PEERNODE_HOME"], name)
    flag.touch()
    try:
        yield
    finally:
        flag.unlink()


def dump(path: Path) -> object:
    """Return all rows of a database, an error text if it is corrupt or missing, or None if it is locked."""
    try:
        with closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True, timeout=0.2)) as database:
            return all_rows(database)
    except sqlite3.DatabaseError as error:
        return None if "locked" in str(error) else f"{path}: {error}"


def all_rows(database: sqlite3.Connection) -> list[list[tuple]]:
    database.execute("BEGIN")
    names = database.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage").fetchall()
    return [database.execute(f"SELECT * FROM {name}").fetchall() for (name,) in (*names, ("sqlite_master",))]


def statuses(bridges: Bridges, node: str, timeout_s: float = 1.0) -> dict[str, dict]:
    """Return what `sql status` shows on a node, by the names of the nodes."""
    with suppress(PeernodeError), bridges.cluster.connect(node) as client:
        client.timeout_s = timeout_s
        return {
            it["node"]: it for it in checksum_query.statuses(client) if it["keyspace"] == bridges.keyspace
        }
    return {}


def check_status(bridges: Bridges, node: str, timeout_s: float = 1.0) -> int:
    """Assert that the files reported as equal have the same rows. Return how many were compared.

    A file that changes during the check is skipped.
    """
    paths = {it: bridges.directory / it / "app.db" for it in NODES}
    before = {it: dump(path) for it, path in paths.items()}
    equal = [name for name, it in statuses(bridges, node, timeout_s).items() if it["equal"]]
    stable = {it: before[it] for it in equal if before[it] is not None and dump(paths[it]) == before[it]}
    for name, content in stable.items():
        is_right = isinstance(content, list) and content == next(iter(stable.values()))
        assert is_right, (
            f"the status on {node} says that {name} is equal, like {list(stable)}, but it differs"
        )
    return len(stable)


def transfers(*paths: Path) -> set[str]:
    return {it for path in paths for (it,) in rows(path, "SELECT text FROM transfer")}


def committed_in(*logs: Path) -> set[str]:
    return {name for it in logs for name in it.read_text().split()}


class Administrator:
    """Restores backups in ways that SQLite does not notice, and checks the status.

    A restore can destroy the transfers that only the overwritten file has, so those become `excused`. The files that
    the bridge saves because of it may be `mixed` from two databases. Everything else must survive.
    """

    def __init__(self, bridges: Bridges, rng: Random, readers: dict[str, Reader]) -> None:
        self._bridges, self._rng, self._readers = bridges, rng, readers
        self._old = bridges.directory / "old.db"
        write(bridges.directory / "n1/app.db", f"VACUUM INTO '{self._old}'")
        write(self._old, "CREATE TABLE restored (a)")
        self.excused, self.mixed, self.compared = set[str](), set[Path](), 0

    def actions(self) -> dict[str, Callable[[BridgeProcess], None]]:
        restores = {tool: partial(self._restore, tool) for tool in ("cp", "mv", "tar", "offline")}
        return restores | {"status": self._check_status, "paused status": self._check_paused}

    def intact_saved(self) -> list[Path]:
        return [it for it in saved(self._bridges.directory) if it not in self.mixed]

    def _check_status(self, _: BridgeProcess) -> None:
        with flag_file("calm"):
            pause_for(self._rng.choice((0, 0.3)))
            self.compared += check_status(self._bridges, self._rng.choice(NODES))

    def _check_paused(self, bridge: BridgeProcess) -> None:
        bridge.process.send_signal(signal.SIGSTOP)
        try:
            pause_for(0.1)
            self._check_status(bridge)
        finally:
            bridge.process.send_signal(signal.SIGCONT)

    def _restore(self, tool: str, it: BridgeProcess) -> None:
        directory = self._bridges.directory
        path, backup = directory / it.node / "app.db", self._old
        with flag_file("steady"), self._readers[it.node].closed():
            self._await_role(it)
            committed, own = committed_in(*path.parent.glob("*.told")), transfers(path)
            others = [directory / node / "app.db" for node in NODES if node != it.node]
            safe = transfers(
                *(it for it in others if rows(it, "SELECT 1 FROM account")), *self.intact_saved()
            )
            before = set(saved(directory))
            if tool == "offline":
                assert it.stop() == 0, it.output
                for log in path.parent.glob("app.db-[sw][ha][ml]"):
                    log.unlink()
                shutil.copy(backup, path)
                it.start()
            else:
                if self._rng.random() < 0.5:
                    backup = back_up(path, directory / f"backup-{len(before)}.db")
                notices, accepted = len(REPLACED.findall(it.output)), it.output.count(ACCEPTED)
                RESTORES[tool](backup, path)
                wait_until(
                    lambda: len(REPLACED.findall(it.output)) > notices, TIMEOUT_S, f"{it.log} to notice"
                )
                self.compared += check_status(self._bridges, it.node)
                if it.output.count(ACCEPTED) == accepted:
                    self.mixed |= {
                        new for new in saved(directory) if new not in before and new.parent == path.parent
                    }
            self.excused |= (own | (committed_in(*path.parent.glob("*.told")) - committed)) - safe
            self._await_role(it)

    def _await_role(self, bridge: BridgeProcess) -> None:
        def has_role() -> bool:
            self._bridges.restart_killed()
            is_settled = any(words in last_state(bridge) for words in (" writes app.db", "copy of n"))
            return is_settled and statuses(self._bridges, bridge.node).get(bridge.node, {}).get(
                "checked", False
            )

        wait_until(has_role, TIMEOUT_S, f"a role in {bridge.log}")


class Reader:
    def __init__(self, path: Path) -> None:
        self._path, self.reads, self._lock = path, 0, threading.Lock()
        self.database: sqlite3.Connection | None = None

    @contextmanager
    def closed(self) -> Iterator[None]:
        """Close the connection, and read nothing during the block."""
        with self._lock:
            if self.database is not None:
                self.database.close()
            self.database = None
            yield

    def read(self) -> None:
        with self._lock:
            try:
                self._read()
            except sqlite3.DatabaseError as error:
                if "not a database" not in str(error) or self.database is None:
                    raise
                self.database.close()  # a takeover has replaced the file, to leave WAL mode
                self.database = None

    def _read(self) -> None:
        if self.database is None and rows(self._path, "SELECT 1 FROM account"):
            self.database = sqlite3.connect(self._path, timeout=10, check_same_thread=False)
        if self.database is not None:
            results = self.database.execute(
                "SELECT (SELECT sum(money) FROM account), (SELECT count(DISTINCT generation) FROM bulk),"
                " (SELECT count(*) FROM transfer) - (SELECT count(*) FROM words_docsize)"
            ).fetchall()
            assert results == [(1000, 1, 0)], f"a torn read of {self._path}: {results}"
            self.reads += 1


def last_state(bridge: BridgeProcess) -> str:
    """Return the last line of a bridge's log, except the notices with which a writer goes on."""
    return "".join([it for it in bridge.output.splitlines() if not NOTICE.search(it)][-1:])


def play(bridges: Bridges, seed: int) -> str:
    rng, paths = Random(seed), [bridges.directory / node / "app.db" for node in NODES]
    write(paths[0], f"PRAGMA page_size={rng.choice((1024, 4096, 65536))}; {bank.SCHEMA}")
    write(paths[0], f"PRAGMA journal_mode={'WAL' if seed % 4 == 1 else 'DELETE'}")
    changes = ("crashes", "small_bases") if seed % 2 else ("crashes",)
    readers = [Reader(path) for path in paths]
    administrator = Administrator(bridges, rng, dict(zip(NODES, readers, strict=True)))

    def writer() -> BridgeProcess | None:
        return next((it for it in bridges.all if " writes app.db" in last_state(it)), None)

    def is_equal() -> bool:
        results = [[rows(path, f"SELECT * FROM {table}") for table in TABLES] for path in paths]
        return results[0] == results[1] == results[2] and writer() is not None

    try:
        with repeating(*(it.read for it in readers), pause_s=0.02):
            with chaos_enabled():
                for node, path in zip(NODES, paths, strict=True):
                    run = (sys.executable, bank.__file__, path)
                    bridges.start(node, "sql", "keep", path, "--ttl", f"{LEASE_S}s", run=run, changes=changes)
                wait_until(
                    lambda: bridges.restart_killed() or rows(paths[1], "SELECT 1 FROM account"),
                    TIMEOUT_S,
                    "a copy",
                )
                faults = bridges.inject_faults(rng, 5, 2 * LEASE_S, administrator.actions(), writer)
            bridges.settle(is_equal, "equal files")
            wait_until(
                lambda: check_status(bridges, "n1") == len(NODES), TIMEOUT_S, "a status that says equal"
            )
    finally:
        for it in readers:
            it.database and it.database.close()
    bridges.close()
    committed = committed_in(*bridges.directory.glob("*/*.told"))
    present, in_saved_files = transfers(paths[0]), transfers(*administrator.intact_saved())
    lost = committed - present - in_saved_files - administrator.excused
    assert set() == lost, f"transfers were lost: {lost}"
    for path in (*paths, *administrator.intact_saved()):
        assert rows(path, "PRAGMA integrity_check") == [("ok",)], f"{path} is damaged"
    writers = sum(it.log.read_text().count(" writes app.db") for it in bridges.all)
    reads = sum(it.reads for it in readers)
    mixed = b"".join(it.read_bytes() for it in administrator.mixed)
    destroyed = [it for it in committed - present - in_saved_files if it.encode() not in mixed]
    return (
        f"{len(committed)} transfers, {len(committed - present) - len(destroyed)} only saved, "
        f"{len(destroyed)} destroyed by "
        f"a restore; {reads} reads; {writers} terms; {administrator.compared} files reported equal; {faults}"
    )


if __name__ == "__main__":
    main(__doc__, play)
