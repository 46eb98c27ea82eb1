"""A server and a shop with the commands of docs/recipes/shops, as plain processes that can reboot together."""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from ...waiting import wait_until
from ..bridges.running import BridgeProcess
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import PROMPT_REDIAL, await_uplink, invite_leaf, start_leaf
from ..harness.patched_daemon import SAME_INODES, patched

TILL = "till/shop"


class Machine:
    """A daemon with its bridges, and a directory `srv` for their files. `patch` is run in the daemon."""

    def __init__(self, daemon: Daemon, srv: Path, patch: str = "") -> None:
        self.daemon, self.srv, self.patch = daemon, srv, patch
        self.commands: list[tuple[object, ...]] = []
        self.bridges: list[BridgeProcess] = []
        self.prices = srv / "shared" / "prices.csv"
        self.prices.parent.mkdir(parents=True)

    def boot(self, *options: str) -> None:
        daemon, prefix = self.daemon, patched(f"{SAME_INODES}\n{PROMPT_REDIAL}\n{self.patch}")
        if daemon.name == "shop":
            await_uplink(start_leaf(daemon, *options, prefix=prefix))
        else:
            daemon.start(*options, listen=daemon.address if daemon.process else "127.0.0.1:0", prefix=prefix)
        self.bridges = list(map(self._start, self.commands))

    def install(self, *words: object) -> None:
        self.commands.append(words)
        self.bridges.append(self._start(words))

    def shut_down(self) -> None:
        while self.bridges:
            self.bridges.pop().stop()
        self.daemon.terminate()

    def reboot(self) -> None:
        self.shut_down()
        self.boot()

    def problems(self) -> list[str]:
        with self.daemon.connect() as node:
            return node.call("node.health")["reasons"]

    def _start(self, words: tuple[object, ...]) -> BridgeProcess:
        log, home = self.srv.with_suffix(".log"), f"PEERNODE_HOME={self.daemon.home}"
        return BridgeProcess(log, self.daemon.name, [*map(str, words)], prefix=("env", home))


class Chain:
    """The machines of one test."""

    def __init__(self, daemons: Daemons, directory: Path) -> None:
        self.daemons, self._directory = daemons, directory
        self.machines: list[Machine] = []
        self.till, self._sales = directory / "shop" / "till.db", 0

    def add_server(self, name: str = "server", *options: str, patch: str = "") -> Machine:
        self.machines.append(server := Machine(self.daemons(name), self._directory / name, patch))
        server.boot(*options)
        if not options:
            with server.daemon.connect() as owner:
                owner.create_keyspace("shared", "manual")
                owner.create_keyspace(TILL, "lww")
        (server.srv / "tills").mkdir()
        server.install("files", server.prices.parent, "-k", "shared")
        server.install("sql", "keep", server.srv / "tills", "-k", "till/*", "--receive-only")
        return server

    def add_shop(self, server: Machine, *grants: str, patch: str = "", till_bytes: int = 0) -> Machine:
        """Add the shop, and wait until the server has its till, which has `till_bytes` of random data."""
        self.machines.append(shop := Machine(self.daemons("shop"), self.till.parent, patch))
        query(self.till, "CREATE TABLE sale (total)")
        query(self.till, f"CREATE TABLE photo AS SELECT randomblob({till_bytes})")
        shop.boot("--ticket", invite_leaf(server.daemon, "shop", "read shared", f"write {TILL}", *grants))
        shop.install("files", shop.prices.parent, "-k", "shared", "--receive-only")
        shop.install("sql", "keep", self.till, "-k", TILL, "--send-only")
        self.sell(server)
        return shop

    def sell(self, server: Machine) -> None:
        """Make a sale, and wait until it is in the server's copy."""
        query(self.till, "INSERT INTO sale VALUES (1)")
        self._sales += 1
        self.wait_for(lambda: _count_sales(server.srv / "tills" / "shop.db") == self._sales)

    def push_prices(self, server: Machine, text: str, *receivers: Machine) -> None:
        server.prices.write_text(text)
        self.wait_for(lambda: all(it.prices.exists() and it.prices.read_text() == text for it in receivers))

    def take_snapshot(self, machine: Machine) -> Callable[[], None]:
        """Copy the disk of a stopped machine, and return a function that puts the copy back."""
        home, name = self.daemons.home, machine.daemon.name
        states = [
            it for it in home.glob(".*/*") if any(_mentions(file, machine.srv) for file in it.rglob("*"))
        ]
        copies = {
            it: self._directory / f"{name}-{n}"
            for n, it in enumerate([machine.daemon.directory, machine.srv, *states])
        }
        for original, copy in copies.items():
            shutil.copytree(original, copy)

        def restore() -> None:
            for original, copy in copies.items():  # in place, because a snapshot keeps the inodes
                for file in original.rglob("*"):
                    if file.is_file() and not (copy / file.relative_to(original)).exists():
                        file.unlink()
                shutil.copytree(copy, original, dirs_exist_ok=True)

        return restore

    def wait_for(self, condition: Callable[[], object]) -> None:
        try:
            wait_until(condition)
        except AssertionError as failure:
            for machine in (it for it in self.machines if it.bridges):
                failure.add_note(f"{machine.daemon.name}: {machine.problems()}\n{machine.bridges[0].output}")
            raise

    def await_health(self) -> None:
        self.wait_for(lambda: not any(it.problems() for it in self.machines))


@contextmanager
def chain_in(daemons: Daemons, directory: Path) -> Iterator[Chain]:
    chain = Chain(daemons, directory)
    try:
        yield chain
    finally:
        for bridge in (it for machine in chain.machines for it in machine.bridges):
            bridge.kill()


def site_of(server: Machine) -> dict:
    """Return the shop's row in a server's `leaf.list`."""
    with server.daemon.connect() as node:
        return node.call("leaf.list")["items"][0]


def query(path: Path, sql: str) -> list[tuple]:
    with closing(sqlite3.connect(path, timeout=20, isolation_level=None)) as database:
        return database.execute(sql).fetchall()


def _count_sales(copy: Path) -> int:
    has_table = copy.exists() and query(copy, "SELECT 1 FROM sqlite_schema WHERE name = 'sale'")
    return query(copy, "SELECT count(*) FROM sale")[0][0] if has_table else 0


def _mentions(file: Path, directory: Path) -> bool:
    return file.is_file() and bytes(directory) + b"/" in file.read_bytes()
