"""Runs the scripts of the recipe with mistakes, interruptions and odd tills."""

import os
import shlex
import signal
import sqlite3
import subprocess
import textwrap
from contextlib import closing
from pathlib import Path

import pytest

from ....waiting import wait_until
from ...docs.machines import write_program
from .chain import PAGE, Box, Chain, query, text_of
from .health_checks import SENDING, await_health

BAD_NAMES = ("", "Shop1", "shop 1", "shop1/", "..", ".", "*", "-h", "shop1\nshop2", "é", "server", "a" * 64)
INTERRUPTER = """#!/bin/sh
{root}/bin/peernode "$@" || exit
if ! grep -qxF -- "$1 $2 $3 $4" {root}/commands; then
    echo "$1 $2 $3 $4" >>{root}/commands
    case "$1 $2" in {changes}) kill -KILL $PPID ;; esac
fi
"""
CHANGES = '*" create" | *" drop" | *" add" | *" grant" | *" remove" | *" recover" | del* | service*'
ODD_TILLS = {
    "endless": "CREATE VIEW sale AS WITH RECURSIVE n (total) AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT * FROM n",
    "greedy": "CREATE VIEW sale AS SELECT length(randomblob(900000000)) AS total",
    "nosy": "CREATE VIEW sale AS SELECT length(readfile('/dev/null')) AS total",
    "other": "CREATE TABLE sale (amount)",
    "text": "CREATE TABLE sale (total); INSERT INTO sale VALUES (0.25), ('7 EUR'), (NULL), (1e999), (x'31')",
}


@pytest.mark.fast
@pytest.mark.parametrize("script", ["add-shop", "join-shop", "close-shop"])
def test_a_bad_name_is_refused_before_any_command(script: str, tmp_path: Path) -> None:
    """The name becomes a path, a prefix and a pattern, and nothing can run with this empty PATH."""
    for name in BAD_NAMES:
        done = subprocess.run(
            [PAGE.with_name(script), name],
            env={"PATH": str(tmp_path)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert (done.returncode, done.stderr.partition(" has")[0]) == (2, f"{script}: a shop's name"), name


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_shop_is_added_and_closed_despite_mistakes(chain: Chain) -> None:
    """Each script is killed after each of its changes, and finishes when it is repeated."""
    server, shop = chain.server, chain.new_shop("shop1", sales=20)
    server.run("peernode user add boss")
    server.run("add-shop boss", code=6)
    server.run("close-shop boss", code=3)
    ticket, neighbors = finish(server, "add-shop shop1").strip(), server.run("add-shop shop17").strip()
    server.run(
        "echo 1 >/srv/private/shop1/a; echo 2 >/srv/private/shop1/b; echo 3 >/srv/private/shop17/secret"
    )
    server.run(f"join-shop shop1 {ticket}", code=6)
    join_with_mistakes(chain, shop, ticket, neighbors)
    chain.await_total(shop.total(), "shop17: missing, away")

    server.run("close-shop shop17", code=8)
    server.run("peernode user show shop17", "close-shop --force --erase shop17")
    chain.await_total(shop.total())
    close_with_unsent_sales(chain, shop)
    count_odd_tills(chain, shop.total())

    finish(server, "close-shop --erase shop1")
    assert list(server.srv.rglob("shop1*")) == []
    new = chain.add_shop("shop1", sales=2)
    chain.await_total(new.total())
    await_health(server)
    assert list(new.srv.glob("private/*")) == []


@pytest.mark.timeout(300)
def test_the_total_names_a_copy_that_is_not_kept_current(chain: Chain) -> None:
    """The shop is listed as current throughout: first its sender hangs, and then the server's `sql keep` stops."""
    server = chain.server
    assert server.run("total-sales") == "0.00\n"
    shop = chain.add_shop("shop1", sales=5)
    chain.await_total(shop.total())
    sender = next(pid for name, pid in shop.services().items() if "sql" in name)
    os.kill(sender, signal.SIGSTOP)
    shop.sell(1)
    done = server.attempt("total-sales")
    os.kill(sender, signal.SIGCONT)
    assert (done.returncode, done.stderr[:7]) == (8, "shop1: ")
    chain.await_total(shop.total())
    collector = next(it for it in server.services() if "sql" in it)
    server.run(f"systemctl disable --now {collector}")
    chain.await_total(shop.total(), "shop1: behind: see peernode sql status")
    server.run(
        "rm /srv/tills/*; sqlite3 /srv/tills/shop1.db 'CREATE TABLE sale AS SELECT 7 AS total'",
        f"systemctl enable --now {collector}",
    )
    chain.await_total(7, "shop1: damaged: see peernode sql status")

    server.run("close-shop shop1")
    server.run("add-shop shop1", code=6)
    chain.await_total(shop.total())
    await_health(server)
    server.run("close-shop --erase shop1")
    assert server.run("peernode ls --keyspace till/shop1; find /srv -name 'shop1*'") == ""


def join_with_mistakes(chain: Chain, shop: Box, ticket: str, neighbors: str) -> None:
    """The first ticket is cut off, the second is another shop's, and the third has come by mail."""
    shop.run(f"join-shop shop1 {ticket[:-3]}", code=2)
    shop.run(f"join-shop shop1 {neighbors}", code=7)
    assert list(shop.services()) == ["peernode"]
    chain.server.run("peernode user remove shop17", "add-shop shop17")
    pasted = "Your ticket:\r\n  “" + "\r\n  ".join(textwrap.wrap(ticket.upper(), 40)) + "”\r\nIt's secret."
    finish(shop, f"printf %s {shlex.quote(pasted)} | join-shop shop1")
    shop.run(f"join-shop shop1 {chain.server.run('add-shop shop1')}")
    shop.run(f"join-shop shop2 {ticket}", code=6)
    chain.await_listing(shop, "current", SENDING, "files /srv/private: equal")
    assert len(chain.server.run("peernode leaf list").splitlines()) == 2
    assert sorted(it.name for it in shop.srv.glob("private/*")) == ["a", "b"]
    assert len(shop.services()) == 5


def close_with_unsent_sales(chain: Chain, shop: Box) -> None:
    """The shop stays open until its last sales have arrived, and then leaves no alert."""
    server, arrived = chain.server, shop.total()
    sender = next(it for it in shop.services() if "sql" in it)
    shop.run(f"systemctl disable --now {sender}")
    shop.sell(3)
    shop.run("systemctl restart peernode")  # on a new link, the summary is sent without a delay
    chain.await_total(arrived, "shop1: behind: see peernode leaf list")
    assert "has not confirmed" in server.attempt("close-shop shop1").stderr
    shop.run(f"systemctl enable --now {sender}")
    chain.await_sales(shop)

    (server.srv / "tills/stray.db").write_bytes(chain.copy_of(shop).read_bytes())
    finish(server, "close-shop shop1")
    server.run("close-shop shop1")
    assert query(server.srv / "closed/shop1.db", "SELECT * FROM sale") == query(
        shop.till, "SELECT * FROM sale"
    )
    assert text_of(server.srv / "private/shop1/a") == "1\n"
    chain.await_total(shop.total())
    wait_until(lambda: "revoked" in shop.attempt("peernode health").stdout, what="the refusal")
    await_health(server)
    assert server.run("peernode leaf list --away 1ms") == ""
    shop.run("systemctl power-cut")


def count_odd_tills(chain: Chain, total: int) -> None:
    """The files of closed shops are read like all others."""
    directory = chain.server.srv / "closed"
    for name, schema in ODD_TILLS.items():
        with closing(sqlite3.connect(directory / f"{name}.db")) as till:
            till.executescript(schema)
    (directory / "junk.db").write_text("no database" * 100)
    done = chain.server.attempt("QUERY_SECONDS=3 total-sales")
    unreadable = [f"{it}: unreadable" for it in ("endless", "greedy", "junk", "nosy", "other")]
    assert done.stderr.splitlines() == [*unreadable, "text: 4 of its totals are not amounts"]
    assert (done.returncode, done.stdout) == (8, f"{total}.25\n")
    for name in (*ODD_TILLS, "junk"):
        (directory / f"{name}.db").unlink()


def finish(box: Box, command: str) -> str:
    """Run a script again and again, killing it after each change that it makes for the first time."""
    (box.root / "interrupter").mkdir(exist_ok=True)
    (box.root / "commands").write_text("")
    write_program(box.root / "interrupter/peernode", INTERRUPTER.format(root=box.root, changes=CHANGES))
    kills = 0
    while (done := box.attempt(f"PATH={box.root}/interrupter:$PATH; {command}")).returncode in (-9, 137):
        kills += 1
    assert done.returncode == 0 and kills > 0, (kills, done)
    return done.stdout
