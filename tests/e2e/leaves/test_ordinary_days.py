"""A short disk, a server that has missed a change, a disk snapshot or a wrong clock stops no shop."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.leaves import invite_leaf, start_leaf
from ..harness.ordering import await_in_sync
from ..harness.wrong_clock import Clock
from .recipe import Chain, chain_in, query, site_of

DISK = """
import shutil
shutil.disk_usage = lambda _: (100_000_000, 0, 1_000_000 * len(open({path!r}).read()))
"""
"""Gives a daemon a disk of 100 MB, of which one is free for each character in a file."""


@pytest.fixture
def chain(daemons: Daemons, tmp_path: Path) -> Iterator[Chain]:
    with chain_in(daemons, tmp_path) as made:
        yield made


def test_a_short_disk_stops_no_shop(chain: Chain, tmp_path: Path) -> None:
    """A till that exceeds its share is sent after reboots and in a new image. Only the server has a problem."""
    (free := tmp_path / "free").write_text("." * 90)
    server = chain.add_server(patch=DISK.format(path=str(free)))
    shop = chain.add_shop(server, till_bytes=4_000_000)
    chain.await_health()
    free.write_text("." * 15)
    server.reboot()
    for _ in range(2):
        shop.reboot()
        chain.sell(server)
        chain.sell(server)
    query(chain.till, "INSERT INTO photo VALUES (randomblob(300000))")
    shop.commands[1] = (*shop.commands[1], "--take-over")
    shop.reboot()
    chain.sell(server)
    chain.wait_for(lambda: not shop.problems() and not site_of(server)["site_problems"])
    assert ["short of space" in it for it in server.problems()] == [True]
    assert "short of space" in chain.daemons.command("doctor", "--node", "server").stdout
    free.write_text("." * 90)
    chain.await_health()


def test_a_shop_that_is_ahead_of_its_server_sends(chain: Chain) -> None:
    """The only running server has missed prices. All bridges of a rebooted shop work, and it keeps those prices."""
    first = chain.add_server()
    second = chain.add_server("server2", "--seed", first.daemon.address)
    shop = chain.add_shop(first, "write notes", "write stock")
    with first.daemon.connect() as owner:
        owner.create_keyspace("notes", "manual")
        owner.create_keyspace("stock", "manual")
    chain.push_prices(first, "1", second, shop)
    second.shut_down()
    (first.prices.parent / "new.csv").write_text("new")
    chain.push_prices(first, "2", shop)
    chain.wait_for((shop.prices.parent / "new.csv").exists)
    first.shut_down()
    second.boot()
    shop.reboot()
    chain.sell(second)
    for machine in (second, shop):
        (machine.srv / "notes").mkdir()
        query(machine.srv / "stock.db", "CREATE TABLE item (id text PRIMARY KEY)")
    (shop.srv / "notes" / "a").write_text("a")
    query(shop.srv / "stock.db", "INSERT INTO item VALUES ('a')")
    shop.install("files", shop.srv / "notes", "-k", "notes")
    shop.install("sql", "sync", shop.srv / "stock.db", "--table", "item", "-k", "stock")
    with second.daemon.connect() as node:
        chain.wait_for(lambda: node.get("a", keyspace="notes") and [*node.scan('["item"', keyspace="stock")])
    chain.wait_for(lambda: site_of(second)["current"])
    assert shop.prices.read_text() == "2"
    first.boot()
    chain.sell(first)
    chain.await_health()


def test_prices_arrive_after_the_server_is_restored_from_a_snapshot(chain: Chain) -> None:
    """The first edit and the first delete count, although the shop has seen more edits than the server remembers."""
    server = chain.add_server()
    shop = chain.add_shop(server)
    offers = [it.prices.with_name("offers.csv") for it in (server, shop)]
    offers[0].write_text("0")
    chain.push_prices(server, "0", shop)
    chain.wait_for(offers[1].exists)
    server.shut_down()
    restore = chain.take_snapshot(server)
    server.boot()
    for text in "123":
        offers[0].write_text(text)
        chain.push_prices(server, text, shop)
        chain.wait_for(lambda: offers[1].read_text() == offers[0].read_text())
    chain.sell(server)
    server.shut_down()
    restore()
    server.boot()
    chain.sell(server)
    chain.push_prices(server, "new", shop)
    offers[0].unlink()
    chain.wait_for(lambda: not offers[1].exists())
    shop.reboot()
    chain.sell(server)
    chain.await_health()


@pytest.mark.parametrize(
    ("server_s", "shop_s", "synchronized", "expected"),
    [
        (3, 0, "shop", None),
        (0, -3, "server", None),
        (60, 0, "shop", "check the member's clock first"),
        (60, 0, "", "compare the output of `date`"),
        (0, -60, "server", "this machine's clock is off"),
    ],
)
def test_a_shop_is_blamed_only_for_its_own_clock(
    daemons: Daemons, tmp_path: Path, server_s: int, shop_s: int, synchronized: str, expected: str | None
) -> None:
    """Some seconds raise no alarm. A larger difference is the shop's fault only if a time service shows that."""
    clocks = {"server": Clock(tmp_path, "server", server_s), "shop": Clock(tmp_path, "shop", shop_s)}
    if synchronized:
        clocks[synchronized].synchronize()
    server = daemons("server").start(prefix=clocks["server"].prefix)
    ticket = invite_leaf(server, "shop", "read sales")
    await_in_sync(shop := start_leaf(daemons("shop"), "--ticket", ticket, prefix=clocks["shop"].prefix))
    with shop.connect() as node:
        assert abs(node.call("node.status")["clock"]["correction_ms"] - 1000 * (server_s - shop_s)) < 2000
        reasons = [reason for reason in node.health()["reasons"] if "clock" in reason]
    assert [expected in reason for reason in reasons] == [True] * bool(expected)
    assert "(others: )" not in daemons.command("status", "--node", "shop").stdout


@pytest.mark.parametrize("server_s", [60, -60])
def test_a_wrong_clock_of_the_only_server_is_its_own_problem(
    daemons: Daemons, tmp_path: Path, server_s: int
) -> None:
    """No member can show the error, but the shop's time service does. The alarm ends when the clock is set."""
    server_clock, shop_clock = Clock(tmp_path, "server", server_s), Clock(tmp_path, "shop", 0)
    shop_clock.synchronize()
    server = daemons("server").start(prefix=server_clock.short_hold_prefix)
    ticket = invite_leaf(server, "shop", "read sales")
    await_in_sync(start_leaf(daemons("shop"), "--ticket", ticket, prefix=shop_clock.prefix))
    with server.connect() as node:

        def problems() -> tuple[list[str], list[str]]:
            (site,) = node.call("leaf.list")["items"]
            return site["site_problems"], node.health()["reasons"]

        wait_until(lambda: any("synchronized clocks" in text for text in problems()[1]), what="the alarm")
        wait_until(lambda: not problems()[0], what="a shop without problems")
        server_clock.synchronize()
        wait_until(lambda: problems() == ([], []), what="the end of the alarm")
