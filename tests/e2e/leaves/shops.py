"""A shop whose till is sent from a machine that can be replaced."""

from pathlib import Path

import pytest

from peernode.bridges.database_lock import sender_directory
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ..bridges.keep import dump, write
from ..harness.leaves import start_leaf
from .fleets import Fleet


class Shop:
    """A hub with a copy of the keyspace "till", and a node "old" that sends three sales."""

    def __init__(self, made: Fleet, kind: str) -> None:
        self.fleet, self.kind, self.copy = made, kind, made.directory / "copy.db"
        self.old, self.till = self.add("old", till="lww"), made.directory / "till.db"
        write(self.till, "CREATE TABLE note (a); CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt)")
        sell(self.till, 3)
        made.start("hub", "sql", "keep", self.copy, "-k", "till", "--receive-only")
        self.sender = self.send("old", self.till)
        self.await_copy(self.till)

    def add(self, name: str, **policies: str):
        if self.kind == "leaf":
            return self.fleet.leaf(name, "write till", **policies)
        return self.fleet.daemons(name).start("--seed", self.fleet.hub.address)

    def restart(self, node) -> None:
        start_leaf(node) if self.kind == "leaf" else node.start(listen=node.address)

    def send(self, node: str, path: Path, *options: str):
        return self.fleet.start(node, "sql", "keep", path, "-k", "till", "--send-only", *options)

    def stop(self, sender) -> None:
        self.fleet.bridges.remove(sender)
        sender.stop()

    def await_copy(self, path: Path) -> None:
        self.fleet.wait_for(lambda: dump(self.copy) == dump(path))

    def await_one_edition(self) -> None:
        with self.fleet.hub.connect() as node:
            self.fleet.wait_for(lambda: len(SentStore(node, "till").editions()) == 1)

    def recover(self, node: str, name: str) -> Path:
        path = self.fleet.directory / name
        result = self.fleet.command(node, "sql", "recover", "-k", "till", "--to", path, "--take-over")
        assert result.returncode == 0, result.stderr
        return path

    def directory(self, path: Path) -> Path:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PEERNODE_HOME", str(self.fleet.daemons.home))
            return sender_directory(path)

    def saved(self, path: Path) -> list[object]:
        return [dump(it) for it in self.directory(path).glob("*.lost-*")]

    def health(self, node: str) -> str:
        return self.fleet.command(node, "health").stdout


def sell(path: Path, count: int, size: int = 40) -> None:
    write(
        path, "PRAGMA synchronous=OFF;" + f"INSERT INTO sale (receipt) VALUES (randomblob({size}));" * count
    )
