"""The recipe's second server, and its backups. test_steps.py restores one."""

import subprocess
from pathlib import Path

import pytest

from ....waiting import DEADLINE_S, wait_until
from ...docs.machines import write_program
from .chain import PAGE, Box, Chain, query, text_of
from .health_checks import SENDING, await_health
from .prices import SHARED, await_prices


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_second_server_takes_over(chain: Chain) -> None:
    """The shop was enrolled before the second server, and sells while the first one is lost."""
    first, shop = chain.server, chain.add_shop("shop17", sales=10)
    closed = chain.add_shop("shop18", sales=5)
    second = chain.add_server()
    close_on_both(chain, closed, first, second)
    second.run(*chain.recipe.commands("7"), replacing={"10m": "5s"})
    first.run(*chain.recipe.commands("Back"))
    second.run(*chain.recipe.commands("Back"))

    first.run("systemctl power-cut")
    shop.sell(3)
    chain.server = second
    chain.await_sales(shop)
    wait_until(lambda: "server problem" in chain.mail(), 2 * DEADLINE_S, "the alert")
    chain.push_prices("tea,3\n")
    await_prices(chain, shop, "tea,3\n")
    chain.await_listing(shop, "server2", SHARED, SENDING)
    chain.await_total(shop.total() + closed.total())
    second.run("systemctl start backup-server")
    new = chain.add_shop("shop19", sales=2)
    chain.await_sales(new)

    first.run("systemctl boot")
    chain.server = first
    chain.await_total(shop.total() + closed.total() + new.total())
    for server in (first, second):
        server.run("close-shop --erase shop19")
    first.run("close-shop --erase shop18")
    for server in (first, second):
        wait_until(lambda it=server: not any(it.srv.rglob("shop1[89]*")), what="the erasure")
        await_health(server)

    first.run("systemctl power-cut")
    wait_until(lambda: second.attempt("peernode forget server").returncode == 0, what="the removal")
    await_health(second)


def close_on_both(chain: Chain, shop: Box, *servers: Box) -> None:
    """Each server then has the shop's sales in /srv/closed, and no copy of its till."""
    chain.await_listing(shop, SHARED, SENDING)
    sales = query(shop.till, "SELECT * FROM sale")
    wait_until((servers[1].srv / f"tills/{shop.name}.db").exists, what="the second copy")
    servers[0].run(*chain.recipe.commands("10"), replacing={"shop17": shop.name})
    shop.run("systemctl power-cut")
    for server in servers:
        saved = server.srv / f"closed/{shop.name}.db"
        wait_until(lambda it=saved: query(it, "SELECT * FROM sale") == sales, what="the closed shop")
        server.run(*chain.recipe.commands("10"), replacing={"shop17": shop.name})
        assert not (server.srv / f"tills/{shop.name}.db").exists()


@pytest.mark.long
def test_a_failed_backup_is_mailed(chain: Chain) -> None:
    """The disk is not mounted, or the daemon is down at the time, and the backup before it stays."""
    server = chain.server
    server.run("backup-server --install 'you@example.com; true'", code=2)
    server.run(*chain.recipe.commands("Back"))
    saved = server.run("sha256sum /srv/backups/*/*")
    assert (len(saved.splitlines()), chain.mail()) == (4, [])
    server.run("umount -n /srv/backups; systemctl start backup-server", code=1)
    server.run("systemctl power-cut")
    server.run("systemctl start backup-server", code=1)
    assert (server.run("sha256sum /srv/backups/*/*"), chain.mail()) == (saved, ["backup failed"] * 2)


class Backups:
    """A copy of `backup-server` that works below a directory, with stand-ins for peernode and the clock."""

    def __init__(self, root: Path) -> None:
        self._root, self.directory = root, root / "srv/backups"
        for name in ("srv/backups", "srv/closed", "etc/systemd/system"):
            (root / name).mkdir(parents=True)
        for name in ("peernode.service", "backup-server.timer"):
            (root / "etc/systemd/system" / name).touch()
        script = PAGE.with_name("backup-server").read_text()
        self._script = script.replace("/srv/", f"{root}/srv/").replace("/etc/", f"{root}/etc/")

    def make(self, time: str, fault: str = "") -> int:
        """Run the script at a time, and return its exit code. `fault` is shell code that replaces a stand-in."""
        stand_ins = f"date() {{ echo {time}; }}; sync() {{ :; }}; peernode() {{ echo {time} >$3; }}"
        stand_ins += f"\nmountpoint() {{ :; }}\n{fault}"
        write_program(self._root / "script", f"#!/bin/sh\n{stand_ins}\n{self._script}")
        return subprocess.call(self._root / "script")

    def kept(self) -> list[str]:
        return sorted(it.name for it in self.directory.glob("[0-9]*"))

    def latest(self) -> str:
        return text_of(self.directory / "latest/server.tar.gz").strip()


def test_the_last_backups_of_seven_days_are_kept(tmp_path: Path) -> None:
    """Several on one day count once, and one that is made with a clock in the past is kept too."""
    backups, nights = Backups(tmp_path), [f"2030-01-0{day}T040000" for day in range(1, 9)]
    for time in (*nights, "2030-01-08T120000", "2030-01-08T130000"):
        assert (backups.make(time), backups.latest()) == (0, time)
    assert backups.kept() == [*nights[1:7], "2030-01-08T130000"]
    assert (backups.make("1970-01-01T000000"), backups.latest()) == (0, "1970-01-01T000000")
    assert backups.kept() == ["1970-01-01T000000", *nights[2:7], "2030-01-08T130000"]


@pytest.mark.parametrize(
    "fault",
    [
        "peernode() { echo damaged >$3; return 1; }",
        "peernode() { echo half >$3; kill -KILL $$; }",
        "tar() { return 2; }",
        "sync() { return 1; }",
        "unset -f mountpoint",  # the disk is not mounted
    ],
)
def test_an_incomplete_backup_displaces_none(tmp_path: Path, fault: str) -> None:
    """It would have replaced the one of the same day. The next backup succeeds, and leaves no remains."""
    backups, good = Backups(tmp_path), "2030-01-01T040000"
    assert backups.make(good) == 0
    assert backups.make("2030-01-01T050000", fault) != 0
    assert (backups.kept(), backups.latest()) == ([good], good)
    assert backups.make("2030-01-02T040000") == 0
    assert sorted(it.name for it in backups.directory.glob("*/")) == [good, "2030-01-02T040000", "latest"]
