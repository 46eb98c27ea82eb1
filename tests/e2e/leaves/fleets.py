"""A hub and its leaves with bridges, and their files and databases."""

import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..bridges.running import BridgeProcess
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.leaves import add_leaf
from ..harness.ordering import await_in_sync

SCHEMA = """CREATE TABLE item (id text PRIMARY KEY, price);
CREATE TABLE sale (shop text, id text, note, PRIMARY KEY (shop, id))"""
TABLES = ("--table", "item", "--table", "sale")


class Fleet:
    """A hub, and the leaves and bridges of one test."""

    def __init__(self, daemons: Daemons, directory: Path) -> None:
        self.daemons, self.directory, self.hub = daemons, directory, daemons("hub").start()
        self.bridges: list[BridgeProcess] = []

    def leaf(self, user: str, *grants: str, prefix: tuple[str, ...] = (), **policies: str) -> Daemon:
        with self.hub.connect() as owner:
            for name, policy in policies.items():
                owner.create_keyspace(name, policy)
        await_in_sync(leaf := add_leaf(self.daemons, self.hub, user, *grants, prefix=prefix))
        return leaf

    def start(self, node: str, *words: object) -> BridgeProcess:
        log, home = self.directory / f"{len(self.bridges)}.log", f"PEERNODE_HOME={self.daemons.home}"
        self.bridges.append(BridgeProcess(log, node, [*map(str, words)], prefix=("env", home)))
        return self.bridges[-1]

    def command(self, node: str, *words: object) -> subprocess.CompletedProcess[str]:
        return self.daemons.command("--node", node, *map(str, words))

    def wait_for(self, condition) -> None:
        """Wait for a condition, and fail as soon as a bridge exits."""
        try:
            wait_until(lambda: any(it.process.poll() is not None for it in self.bridges) or condition())
            assert all(it.process.poll() is None for it in self.bridges)
        except AssertionError as failure:
            failure.add_note("\n---\n".join(it.output[-2000:] for it in self.bridges))
            raise


@pytest.fixture
def fleet(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        made = Fleet(daemons, tmp_path)
        try:
            yield made
        finally:
            for bridge in made.bridges:
                bridge.kill()


def files_in(root: Path) -> dict[str, bytes]:
    try:
        return {it.name: it.read_bytes() for it in root.glob("[!.]*") if it.is_file()}
    except FileNotFoundError:
        return {}


def query(path: Path, sql: str) -> list[tuple]:
    with closing(sqlite3.connect(path, timeout=20, isolation_level=None)) as database:
        return database.execute(sql).fetchall()


def database(path: Path, script: str = SCHEMA) -> Path:
    with closing(sqlite3.connect(path)) as made:
        made.executescript(script)
    return path
