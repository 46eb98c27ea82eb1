"""All steps of the recipe, with an outage and a power cut in between. chain.py says what is a stand-in."""

import shutil
import time

import pytest

from ....waiting import wait_until
from .chain import PAGE, Box, Chain, Recipe, query, text_of
from .prices import PRIVATE, SHARED, await_prices

SALE_AS_TILL = (
    "unshare --mount sh -ec 'mount -n --bind /srv/till /mnt; setpriv --reuid=4242 --regid=4242 --clear-groups "
    """sqlite3 /mnt/till.db "INSERT INTO sale (total) VALUES (100)"'"""
)
"""Only root can enter the test's directory, so the till's is mounted elsewhere."""
UPGRADE = (
    "pip install $1 && systemctl restart peernode 'peernode-files-*' 'peernode-sql-*' && peernode version"
)
"""A stand-in for `upgrade-shop`, which needs a real systemd."""
TILL_UNIT = "[Service]\nExecStart=/bin/true\n"


@pytest.mark.fast
def test_page_is_short() -> None:
    """Adding a shop takes one command on each side."""
    assert [len(Recipe().commands("1", side)) for side in (0, 1)] == [1, 1]
    assert len(PAGE.read_text().split()) <= 1400


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_owner_follows_the_page(chain: Chain) -> None:
    """Every command of the page runs, and has the effect that the page describes."""
    first, second = chain.add_shop("shop17", sales=100), chain.add_shop("shop18", sales=50)
    distribute_files(chain, first, second)
    run_a_command(chain, first, second)
    sell_through_an_outage(chain, first, second)
    cut_the_power(chain, first)
    upgrade(chain, first, second)
    undo_mistakes(chain, first)
    first = replace_a_stolen_box(chain, first)
    closed = close_a_shop(chain, first, second)
    replace_the_server(chain, first, second)
    chain.await_total(first.total() + second.total() + closed.total())

    in_other_tests = (("Add", 0), ("Add", 1), ("Test", 0), ("6", 2))
    chain.used.update(*(chain.recipe.commands(*block) for block in in_other_tests))
    assert chain.recipe.all_commands() - chain.used == set()
    for box in (chain.server, first, second):
        assert [name for name, pid in box.services().items() if not pid and name != "till"] == []


def distribute_files(chain: Chain, first: Box, second: Box) -> None:
    """Steps 2 to 4."""
    chain.push_prices("tea,3\n")
    (chain.server.root / "till.conf").write_text("pin of the card reader")
    chain.server.run(*chain.recipe.commands("3"))
    for shop in (first, second):
        await_prices(chain, shop, "tea,3\n")
        chain.await_listing(shop, SHARED)
        chain.await_sales(shop)
    wait_until(lambda: text_of(first.srv / "private/till.conf") == "pin of the card reader")
    second.run("peernode get shop17/till.conf --keyspace private", code=7)
    assert chain.server.run(chain.recipe.commands("4")[0]) == "100\n"
    chain.await_total(first.total() + second.total())


def run_a_command(chain: Chain, first: Box, second: Box) -> None:
    """Step 5, which fails in the shop that lacks the till's unit."""
    (first.root / "units/till.service").write_text(TILL_UNIT)
    lines = chain.server.run(*chain.recipe.commands("5"), code=8).splitlines()
    assert sorted(lines) == ["shop17  ok", "shop18  Unit till.service not found.", "shop18  failed: exit 1"]
    (second.root / "units/till.service").write_text(TILL_UNIT)


def sell_through_an_outage(chain: Chain, away: Box, other: Box) -> None:
    """The shop misses prices and a command. It gets the prices later, and never runs the command."""
    away.disconnect()
    away.sell(10)
    chain.push_prices("tea,4\n")
    await_prices(chain, other, "tea,4\n")
    chain.await_listing(away, "files /srv/shared: differs")
    missed = {"1m": "3s", "systemctl restart till": "touch ran"}
    assert "shop17  not delivered" in chain.server.run(*chain.recipe.commands("5"), code=8, replacing=missed)
    away.reconnect()
    await_prices(chain, away, "tea,4\n")
    chain.await_sales(away)
    chain.server.run(*chain.recipe.commands("5"))
    assert not (away.root / "ran").exists()


def cut_the_power(chain: Chain, shop: Box) -> None:
    """The box and its router lose power with unsent sales. The box boots first, and the router gets a new address."""
    shop.disconnect()
    shop.sell(5)
    shop.run("systemctl power-cut", "systemctl boot")
    shop.sell(5)
    shop.router.reconnect("198.51.100.200")
    shop.reconnect()
    chain.await_sales(shop)
    assert "two machines" not in chain.await_listing(shop, "current", SHARED, PRIVATE)


def upgrade(chain: Chain, first: Box, second: Box) -> None:
    """Step 6. The first attempt fails in the first shop, and leaves the second one alone."""
    (chain.server.root / "upgrade-shop").write_text(UPGRADE)
    chain.server.run(*chain.recipe.commands("6"))
    for shop in (first, second):
        wait_until(lambda it=shop: any(it.srv.glob("shared/*.whl")), what="the wheel")
        chain.await_listing(shop, "current", SHARED)
    before = first.services(), second.services()
    (first.root / "opt").rmdir()
    output = chain.server.run(*chain.recipe.commands("6", 1), code=8)
    assert "shop17  failed" in output and "shop18  not delivered" in output
    assert (first.services(), second.services()) == before

    (first.root / "opt").mkdir()
    lines = chain.server.run(*chain.recipe.commands("6", 1)).splitlines()
    assert [it.split()[:2] for it in lines] == [["shop17", "peernode"], ["shop18", "peernode"]]
    for shop, old in zip((first, second), before, strict=True):
        kept = [name for name, pid in shop.services().items() if pid == old[name]]
        assert [it.split("-")[:2] for it in kept] == [["peernode", "reply"], ["till"]]
        shop.sell(1)
        chain.await_sales(shop)


def undo_mistakes(chain: Chain, shop: Box) -> None:
    """Step 8. The sales that were made after the mistake stay."""
    sales = query(shop.till, "SELECT * FROM sale")
    moment_s = int(time.time()) + 1
    wait_until(lambda: time.time() > moment_s + 1)
    yesterday = {"yesterday 14:05": f"@{moment_s}"}
    chain.push_prices("tea,0\n")
    shop.run("sqlite3 -cmd '.timeout 60000' /srv/till/till.db 'DELETE FROM sale WHERE id > 20'")
    shop.sell(3)
    await_prices(chain, shop, "tea,0\n")
    chain.await_sales(shop)

    chain.server.run(*chain.recipe.commands("8", 0), *chain.recipe.commands("8", 1), replacing=yesterday)
    await_prices(chain, shop, "tea,4\n")
    wait_until((shop.srv / "private/before.db").exists)
    chain.await_listing(shop, PRIVATE)
    chain.server.run(*chain.recipe.commands("8", 2))
    assert query(shop.till, "SELECT * FROM sale")[:-3] == sales
    chain.await_sales(shop)


def replace_a_stolen_box(chain: Chain, stolen: Box) -> Box:
    """Steps 7 and 9. The new box has a slow link. The thief starts the old one after its user was added again."""
    add_receipts(chain, stolen)
    chain.server.run(*chain.recipe.commands("7"), replacing={"10m": "2s", "2d": "2s"})
    stolen.run("systemctl power-cut")
    wait_until(lambda: "shop17 problem" in chain.mail(), what="the alert")
    chain.server.run(*chain.recipe.commands("9"))

    ticket, new = chain.server.run(*chain.recipe.commands("1")).strip(), chain.new_box("shop17")
    new.router.run("tc qdisc add dev port0 root tbf rate 1mbit burst 8kb latency 400ms")
    new.run(*chain.recipe.commands("9", 1), replacing={"TICKET": ticket, "till:": "4242:4242"})
    assert query(new.till, "SELECT * FROM sale") == query(stolen.till, "SELECT * FROM sale")
    new.router.run("tc qdisc del dev port0 root")
    new.run(SALE_AS_TILL)
    chain.await_sales(new)
    wait_until(lambda: text_of(new.srv / "private/till.conf") == "pin of the card reader")

    stolen.sell(7)
    stolen.run("systemctl enable --now peernode 'peernode-sql-*'")
    wait_until(lambda: "revoked" in stolen.attempt("peernode health").stdout, what="the refusal")
    stolen.run("systemctl power-cut")
    new.sell(1)
    chain.await_sales(new)
    return new


def close_a_shop(chain: Chain, *others: Box) -> Box:
    """Step 10, for a third shop."""
    shop = chain.add_shop("shop19", sales=5)
    chain.await_listing(shop, SHARED, "sql keep /srv/till/till.db: idle")
    chain.server.run(*chain.recipe.commands("10"), replacing={"shop17": shop.name})
    shop.run("systemctl power-cut")
    chain.await_total(sum(it.total() for it in (shop, *others)))
    return shop


def replace_the_server(chain: Chain, *shops: Box) -> None:
    """The restore. The new server has another address, and its backup lacks the last prices and sales."""
    old = chain.server
    old.run(*chain.recipe.commands("Back"))
    chain.push_prices("tea,5\n")
    add_receipts(chain, shops[0])
    for shop in shops:
        shop.sell(2)
        chain.await_sales(shop)
        await_prices(chain, shop, "tea,5\n")
    old.run("systemctl power-cut")
    for shop in shops:
        shop.sell(2)

    # The saved units name the directories of the old machine, so the new one gets the same, emptied.
    backups = (old.srv / "backups").rename(old.root / "backups")
    for directory in ("home", "srv", "units"):
        shutil.rmtree(old.root / directory)
        (old.root / directory).mkdir()
    backups.rename(old.srv / "backups")
    old.host = chain.net.add_hub("hub2")
    chain.server.run(*chain.recipe.commands("Restore"))
    wait_until(lambda: text_of(old.srv / "shared/prices.csv") == "tea,4\n", what="the saved prices")
    chain.push_prices("tea,5\n")
    chain.point_name_at(chain.server)
    for shop in shops:
        chain.await_sales(shop)
        chain.await_listing(shop, "current", SHARED)
        assert text_of(shop.srv / "shared/prices.csv") == "tea,5\n"
        shop.sell(1)
        chain.await_sales(shop)
    chain.push_prices("tea,6\n")
    for shop in shops:
        await_prices(chain, shop, "tea,6\n")
        wait_until(lambda it=shop: it.attempt("peernode health").returncode == 0, what="health")
    assert chain.server.run("peernode request shop --tag role=shop --timeout 1m true").count("\n") == len(
        shops
    )


def add_receipts(chain: Chain, shop: Box) -> None:
    """Write so much in one transaction that the till is sent as a new base image."""
    sql = "CREATE TABLE IF NOT EXISTS scan (image); INSERT INTO scan VALUES (randomblob(3000000))"
    shop.run(f"sqlite3 -cmd '.timeout 60000' /srv/till/till.db '{sql}'")
    shop.sell(1)
    chain.await_sales(shop)
