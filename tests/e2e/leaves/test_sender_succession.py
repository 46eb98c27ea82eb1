"""A sender on a leaf whose file was prepared elsewhere or was overwritten after its recovery."""

import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from peernode.bridges.sql_keep.shared.sent_store import Edition, SentStore

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, environment
from ..harness.leaves import add_leaf

GRANT = "write till"


def sell(path: Path, count: int, size: int = 10) -> None:
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path, timeout=10)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS sale (id INTEGER PRIMARY KEY, item)")
        database.executemany("INSERT INTO sale (item) VALUES (randomblob(?))", [(size,)] * count)


def sales(path: Path) -> int:
    with closing(sqlite3.connect(path, timeout=10)) as database:
        return database.execute("SELECT count(*) FROM sale").fetchone()[0]


class Shops:
    """A hub with the keyspace `till`, and the senders of its leaves."""

    def __init__(self, daemons: Daemons) -> None:
        self.daemons, self.senders = daemons, dict[str, subprocess.Popen[bytes]]()
        self.hub = daemons("hub").start()
        self.run(self.hub, "keyspace", "create", "till")

    def run(self, node: Daemon, *arguments: str | Path) -> None:
        done = self.daemons.command(*map(str, arguments), "--node", node.name)
        assert done.returncode == 0, done.stderr

    def add(self, name: str) -> tuple[Daemon, Path]:
        (directory := self.daemons.home / f"{name}-disk").mkdir()
        return add_leaf(self.daemons, self.hub, name, GRANT), directory / "till.db"

    def send(self, node: Daemon, path: Path, *options: str) -> None:
        command = ["sql", "keep", str(path), "-k", "till", "--send-only", "--node", node.name, *options]
        with (self.daemons.home / f"{node.name}.sender").open("w") as log:
            self.senders[node.name] = subprocess.Popen(
                [sys.executable, "-P", "-m", "peernode", *command],
                stdout=log,
                stderr=log,
                env=environment(self.daemons.home),
            )

    def log(self, node: Daemon) -> str:
        return (self.daemons.home / f"{node.name}.sender").read_text()

    def stop(self, node: Daemon) -> None:
        self.senders[node.name].terminate()
        assert self.senders[node.name].wait() == 0, self.log(node)

    def editions(self) -> list[Edition]:
        with self.hub.connect() as client:
            return SentStore(client, "till").editions()

    def await_sent(self, node: Daemon, path: Path) -> None:
        """Wait until the current version on the hub is from `node`, and has the size of its file."""

        def has_arrived() -> bool:
            assert self.senders[node.name].poll() is None, self.log(node)
            heads = [(it.head.writer, it.head.pages * it.head.page_bytes) for it in self.editions()[:1]]
            return heads == [(node.name, path.stat().st_size)]

        try:
            wait_until(has_arrived, what=f"the file of {node.name} to arrive")
        except AssertionError as failure:
            failure.add_note(self.log(node))
            raise

    def first_box(self) -> tuple[Daemon, Path]:
        """Return a leaf that has sent ten sales, and whose sender has stopped."""
        old, path = self.add("old")
        sell(path, 10)
        self.send(old, path)
        self.await_sent(old, path)
        self.stop(old)
        return old, path

    def saved_sales(self) -> list[int]:
        return [sales(it) for it in self.daemons.home.rglob("till.db.lost-*")]


@pytest.fixture
def shops(daemons: Daemons) -> Iterator[Shops]:
    shops = Shops(daemons)
    yield shops
    for sender in shops.senders.values():
        sender.kill()
        sender.wait()


@pytest.mark.long
def test_a_file_that_was_recovered_on_another_node_takes_over(shops: Shops, tmp_path: Path) -> None:
    """It is prepared on the hub or on the old leaf, whose cluster ids differ from that of the new leaf."""
    source, _ = shops.first_box()
    for name, preparer in (("second", shops.hub), ("third", source)):
        leaf, path = shops.add(name)
        (bench := tmp_path / f"bench-{name}").mkdir()
        shops.run(preparer, "sql", "recover", "-k", "till", "--to", bench / "till.db", "--take-over")
        shutil.copytree(bench, path.parent, dirs_exist_ok=True)
        sell(path, 1, 5000)
        shops.send(leaf, path)
        shops.await_sent(leaf, path)
        wait_until(lambda name=name: {it.head.writer for it in shops.editions()} == {name})
        shops.stop(leaf)
    assert shops.saved_sales() == []


def test_a_recovered_file_that_was_overwritten_does_not_erase_the_sales(shops: Shops) -> None:
    """The record of the takeover is still there, but the file no longer has the version that it names."""
    shops.first_box()
    new, path = shops.add("new")
    shops.run(new, "sql", "recover", "-k", "till", "--to", path, "--take-over")
    path.unlink()
    sell(path, 1)
    shops.send(new, path)
    wait_until(lambda: {it.head.writer for it in shops.editions()} == {"new"})
    assert shops.saved_sales() == [10]
