"""Tests of leaves whose only hub has damaged rows, or many tombstones."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from peernode.client import PeernodeError
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE

from ...waiting import wait_until
from ..harness.clusters import value
from ..harness.daemons import Daemon, Daemons
from ..harness.journal import replay_journal
from ..harness.leaves import add_leaf, start_leaf
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from ..storage.store_files import flip_bit


def read(daemon: Daemon, key: str) -> bytes | str | None:
    """Return a key's value, or the code of the error."""
    with daemon.connect() as client:
        try:
            return value(client, key)
        except PeernodeError as error:
            return error.code


def put(daemon: Daemon, key: str, content: bytes) -> None:
    with daemon.connect() as client:
        client.put(key, content)


def alter(daemon: Daemon, statement: str) -> None:
    replay_journal(path := daemon.directory / "store.sqlite")
    with closing(sqlite3.connect(path)) as database, database:
        assert database.execute(statement).rowcount


def start_shop(daemons: Daemons) -> tuple[Daemon, Daemon]:
    """Return a stopped hub with a price and a sale, and the leaf that has both."""
    hub = daemons("hub").start()
    put(hub, "prices/tea", b"the price of tea")
    shop = add_leaf(daemons, hub, "shop", "read default prices/", "write default sales/")
    await_in_sync(shop)
    put(shop, "sales/1", b"the first sale")
    with shop.connect() as client:
        client.incr("sales/count", 5)
    await_in_sync(shop)
    return hub, shop


def test_flipped_bits_delay_only_their_keys(daemons: Daemons) -> None:
    """The leaf returns what it may write. A new leaf names the other key, also after `health --seen`."""
    hub, shop = start_shop(daemons)
    address = hub.address
    hub.terminate()
    for content in (b"the price of tea", b"the first sale"):
        flip_bit(hub.directory / "store.sqlite", content)
    is_leaf_record = "keyspace = 0 AND substr(key, 2, 5) = CAST('leaf-' AS BLOB)"
    alter(hub, f"UPDATE entry SET value = x'00' WHERE keyspace = {COUNTERS_KEYSPACE} OR ({is_leaf_record})")
    hub.start(listen=address)
    wait_until(lambda: (read(hub, "sales/1"), read(hub, "sales/count")) == (b"the first sale", b"5"))
    assert (read(hub, "prices/tea"), read(shop, "prices/tea")) == ("internal", b"the price of tea")
    daemons.command("health", "--seen", "--node", "hub")

    new = add_leaf(daemons, hub, "new", "read default prices/")
    put(hub, "prices/milk", b"1")
    put(shop, "sales/2", b"2")
    wait_until(lambda: [read(it, "prices/milk") for it in (shop, new)] == [b"1", b"1"])
    wait_until(lambda: read(hub, "sales/2") == b"2")
    assert read(new, "prices/tea") == "internal"
    status = daemons.command("sync", "status", "--node", "new")
    assert "not in sync: the key 'prices/tea'" in status.stdout

    put(hub, "prices/tea", b"3")
    wait_until(lambda: read(new, "prices/tea") == b"3")
    await_in_sync(new)


def test_vanished_rows_are_no_deletes(daemons: Daemons) -> None:
    """The leaf returns its sale, and keeps the price until the loss is accepted."""
    hub, shop = start_shop(daemons)
    address = hub.address
    shop.terminate()
    hub.terminate()
    alter(hub, "DELETE FROM entry WHERE CAST(key AS TEXT) IN ('prices/tea', 'sales/1')")
    hub.start(listen=address)
    wait_until(lambda: "gone from the disk" in daemons.command("health", "--node", "hub").stdout)
    start_leaf(shop)
    wait_until(lambda: read(hub, "sales/1") == b"the first sale")
    status = daemons.command("sync", "status", "--node", "shop")
    assert "not in sync: the member has lost rows" in status.stdout
    assert read(shop, "prices/tea") == b"the price of tea"
    daemons.command("health", "--seen", "--node", "hub")
    await_in_sync(shop)
    assert read(shop, "prices/tea") is None


@pytest.mark.long
def test_a_reconnect_reads_few_tombstones(daemons: Daemons, tmp_path: Path) -> None:
    """The delete that the leaf has missed arrives all the same."""
    log, keys = tmp_path / "pages", [f"sales/{number}" for number in range(10_000)]
    counting = patched(
        "from peernode.protocol.features.leaves.pages import Pages\n"
        "def page(*arguments, read=Pages.page):\n"
        "    result = read(*arguments)\n"
        f"    with open({str(log)!r}, 'a') as log: print(result[1], file=log)\n"
        "    return result\n"
        "Pages.page = page"
    )
    hub = daemons("hub").start(prefix=counting)
    with hub.connect() as owner:
        for start in range(0, len(keys), 1000):
            owner.put_many(dict.fromkeys(keys[start : start + 1000], b"v"))
            owner.call_many(("kv.delete", {"key": key.encode()}) for key in keys[start : start + 1000])
        owner.put("sales/5000", b"kept")
    shop = add_leaf(daemons, hub, "shop", "write default sales/")
    await_in_sync(shop)
    shop.terminate()
    with hub.connect() as owner:
        owner.delete("sales/5000")
    log.unlink()
    await_in_sync(start_leaf(shop))
    assert read(shop, "sales/5000") is None
    assert sum(map(int, log.read_text().split())) < len(keys) / 4
