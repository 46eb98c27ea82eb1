"""The bridges of a leaf recover by themselves from a wrong hub, and leave nothing in `local/refused`."""

import os
import shutil
import signal
from itertools import count
from pathlib import Path
from random import Random

import pytest

from peernode.bridges.sql_keep.shared.sent_format import IMAGE_PREFIX

from ...waiting import wait_until
from ..harness.daemons import Daemon
from ..harness.leaves import REFUSED, invite_leaf, start_leaf, ungrant, values_of
from ..harness.ordering import await_in_sync
from .fleets import Fleet, database, files_in, fleet, query  # noqa: F401 (a fixture)
from .unsent_sales import await_all_sent, run

GRANTS = "write docs", "write db", "write till"
SCHEMA = "CREATE TABLE t (id text PRIMARY KEY, content)"
LARGE = Random(0).randbytes(1_200_000)


class Site:
    """A directory, a synchronized table and a till, in which an application keeps the same items."""

    def __init__(self, directory: Path) -> None:
        self.docs, self.db, self.till = (directory / it for it in ("docs", "sales.db", "till.db"))
        self.docs.mkdir(parents=True)
        database(self.db, SCHEMA)

    def start_bridges(self, bridges: Fleet, hub: Daemon, role: str) -> None:
        cluster = "--cluster", hub.cluster
        bridges.start(hub.name, *cluster, "files", self.docs, "-k", "docs")
        bridges.start(hub.name, *cluster, "sql", "sync", self.db, "--table", "t", "-k", "db")
        bridges.start(hub.name, *cluster, "sql", "keep", self.till, role, "-k", "till")

    def change(self, *, has_till: bool = True, **items: bytes | None) -> None:
        """Write each item, or delete it if it is None."""
        for name, content in items.items():
            if content is None:
                (self.docs / name).unlink()
                statement = f"DELETE FROM t WHERE id = '{name}'"
            else:
                (self.docs / name).write_bytes(LARGE + content if name == "large" else content)
                statement = f"REPLACE INTO t VALUES ('{name}', x'{content.hex()}')"
            for path in (self.db, self.till) if has_till else (self.db,):
                query(path, statement)

    def items(self) -> list[dict[str, bytes]]:
        """Return the items of the directory, of the table and of the till."""
        has_till = self.till.exists() and query(self.till, "SELECT 1 FROM sqlite_schema")
        return [
            {name: it.removeprefix(LARGE) for name, it in files_in(self.docs).items()},
            dict(query(self.db, "SELECT * FROM t")),
            dict(query(self.till, "SELECT * FROM t")) if has_till else {},
        ]


class Chain:
    """A shop and an office whose bridges have exchanged their first items."""

    def __init__(self, bridges: Fleet) -> None:
        self.fleet, self.shop, self.office = bridges, *(Site(bridges.directory / it) for it in "so")
        self.leaf = bridges.leaf("shop", *GRANTS, docs="manual", db="manual", till="lww")
        database(self.shop.till, SCHEMA)
        self.expected: dict[str, bytes] = {}
        self.sell(same=b"1", corrected=b"1", void=b"1", large=b"1")
        self.shop.start_bridges(bridges, self.leaf, "--send-only")
        self.office.start_bridges(bridges, bridges.hub, "--receive-only")
        self.await_items()
        self._await_lasting_keys()

    def _await_lasting_keys(self) -> None:
        """Commit until the sender uses the keys of its term. Before that, it needs answers from the hub."""
        versions = count(1)

        def has_lasting_keys() -> bool:
            query(self.shop.till, f"PRAGMA user_version={(version := next(versions))}")
            self.fleet.wait_for(lambda: query(self.office.till, "PRAGMA user_version") == [(version,)])
            return any(it.startswith(f"{IMAGE_PREFIX.decode()}t") for it in values_of(self.leaf, "till"))

        self.fleet.wait_for(has_lasting_keys)

    def sell(self, **items: bytes | None) -> None:
        self.shop.change(**items)
        self.expected = {name: it for name, it in (self.expected | items).items() if it is not None}

    def sell_offline(self) -> None:
        """Change items while the hub is silent, and stop both when the leaf has the changes of all three bridges.

        A sender stores nothing once its leaf has noticed the outage.
        """
        os.kill(self.fleet.hub.pid, signal.SIGSTOP)
        before = {it: values_of(self.leaf, it) for it in ("docs", "db", "till")}
        self.sell(offline=b"2", corrected=b"2", void=None, large=b"2")

        def changes(keyspace: str) -> int:
            return len(values_of(self.leaf, keyspace).items() - before[keyspace].items())

        self.fleet.wait_for(lambda: changes("docs") == changes("db") == 4 and changes("till"))
        self.fleet.hub.kill()
        self.leaf.terminate()

    def await_items(self) -> None:
        try:
            self.fleet.wait_for(lambda: self.shop.items() == self.office.items() == [self.expected] * 3)
        except AssertionError as failure:
            failure.add_note(f"shop: {self.shop.items()}\noffice: {self.office.items()}")
            raise

    def await_recovery(self) -> None:
        self.await_items()
        self.sell(later=b"3")
        self.await_items()
        await_all_sent(self.leaf)

    def stop_office(self) -> None:
        for _ in range(3):
            self.fleet.bridges.pop().kill()

    def move(self, backup: Path) -> Daemon:
        """Restore a backup into a new cluster, and enroll the stopped leaf there."""
        hub = self.fleet.daemons("new", "other").start()
        run(self.fleet.daemons, "--cluster", "other", "restore", backup)
        start_leaf(self.leaf, "--ticket", invite_leaf(hub, "shop", *GRANTS))
        return hub


@pytest.fixture
def chain(fleet: Fleet) -> Chain:  # noqa: F811
    return Chain(fleet)


@pytest.mark.long
def test_bridges_recover_when_their_grants_return(chain: Chain) -> None:
    """A bridge that exits for lack of its grant is started again, as by its service."""
    hub = chain.fleet.hub
    chain.sell_offline()
    ungrant(hub.start(listen=hub.address), "shop", *GRANTS)
    start_leaf(chain.leaf)
    wait_until(lambda: len({it.partition("/")[0] for it in values_of(chain.leaf, REFUSED)}) == 3)
    for bridge in chain.fleet.bridges[:3]:
        bridge.kill()
    invite_leaf(hub, "shop", *GRANTS)
    await_in_sync(chain.leaf)
    for bridge in chain.fleet.bridges[:3]:
        bridge.start()
    chain.await_recovery()


@pytest.mark.long(except_for=["False"])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_bridges_bring_a_new_cluster_up_to_date(chain: Chain, is_restarted: bool) -> None:
    """The backup lacks changes that the old hub had, and those made offline. The new office starts empty."""
    backup, bridges = chain.fleet.directory / "all.jsonl", chain.fleet.bridges
    run(chain.fleet.daemons, "--node", "hub", "backup", backup)
    chain.sell(uploaded=b"1")
    chain.await_items()
    chain.stop_office()
    chain.sell_offline()
    for bridge in bridges if is_restarted else ():
        bridge.kill()
    chain.office, hub = Site(chain.fleet.directory / "new"), chain.move(backup)
    for bridge in bridges if is_restarted else ():
        bridge.start()
    chain.office.start_bridges(chain.fleet, hub, "--receive-only")
    chain.await_recovery()


@pytest.mark.long
def test_bridges_take_the_later_changes_of_a_new_cluster(chain: Chain) -> None:
    """The backup has edits that the leaf has missed, so no bridge writes those keys again."""
    backup, hub = chain.fleet.directory / "all.jsonl", chain.fleet.hub
    chain.leaf.terminate()
    before = {it: values_of(hub, it) for it in ("docs", "db")}
    chain.office.change(has_till=False, corrected=b"2", void=None)
    chain.fleet.wait_for(
        lambda: all(len(values_of(hub, k).items() - it.items()) == 2 for k, it in before.items())
    )
    run(chain.fleet.daemons, "--node", "hub", "backup", backup)
    chain.stop_office()
    hub.kill()
    chain.move(backup)
    edited = {"same": b"1", "corrected": b"2", "large": b"1"}
    chain.fleet.wait_for(lambda: chain.shop.items() == [edited, edited, chain.expected])
    await_all_sent(chain.leaf)


def test_bridges_bring_a_restored_hub_up_to_date(chain: Chain) -> None:
    """The office's own files are lost with the hub."""
    archive, hub = chain.fleet.directory / "hub.tar.gz", chain.fleet.hub
    run(chain.fleet.daemons, "--node", "hub", "backup", "--identity", archive)
    chain.sell(uploaded=b"1")
    chain.await_items()
    chain.stop_office()
    chain.sell_offline()
    shutil.rmtree(hub.directory)
    run(chain.fleet.daemons, "restore", "--identity", archive)
    chain.office = Site(chain.fleet.directory / "new")
    chain.office.start_bridges(chain.fleet, hub.start(listen=hub.address), "--receive-only")
    start_leaf(chain.leaf)
    chain.await_recovery()
