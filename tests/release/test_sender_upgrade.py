"""A till keeps writing while its daemons fail and its sender is upgraded or downgraded, and the copy ends equal."""

import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ..e2e.bridges.keep import dump, rows, write
from ..e2e.bridges.running import repeating
from ..e2e.harness.daemons import cut
from ..waiting import wait_until
from . import OLDEST_PEER, PROTOCOL_8
from .bridged_machines import DEADLINE_S, Machine, upgrade
from .released import release_cases, released, released_code

pytestmark = pytest.mark.slow

KEEP = ("sql", "keep", "-k", "till")


@pytest.fixture
def code(tmp_path_factory):
    return released_code(OLDEST_PEER, tmp_path_factory)


@pytest.fixture
def machines(daemons, code):
    """Yield two machines whose daemons run version 1.0, and whose bridges run today's code."""
    with released(code):
        both = [Machine(daemon, "") for daemon in daemons.start(("shop", "hq"), may_be_cut=True)]
    yield both
    for machine in both:
        machine.kill_bridge()
        print(machine.log.read_text())  # shown if the test has failed


@pytest.mark.long
def test_a_till_writes_through_an_outage_a_reboot_a_power_cut_and_an_upgrade(machines, code):
    """No sale fails, and the copy catches up after each fault."""
    shop, hq = machines
    till, copy, sold = shop.directory / "till.db", hq.directory / "shop.db", []
    write(till, "CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt)")

    def sell():
        with closing(sqlite3.connect(till, timeout=DEADLINE_S)) as database, database:
            database.execute("PRAGMA synchronous=OFF")
            sold.append(database.execute("INSERT INTO sale (receipt) VALUES (randomblob(900))").lastrowid)

    def sell_more():
        count = len(sold) + 40
        wait_until(lambda: len(sold) >= count, DEADLINE_S, "more sales")

    def wait_for_copy():
        sell_more()
        count = len(sold)
        wait_until(lambda: isinstance(it := dump(copy), list) and len(it[0]) >= count, DEADLINE_S, "the copy")

    def boot():
        sell_more()
        with released(code):
            shop.daemon.start(listen=address)
        shop.start_bridge()
        wait_for_copy()

    address = shop.daemon.address
    shop.start_bridge(*KEEP, till, "--send-only")
    hq.start_bridge(*KEEP, copy, "--receive-only")
    with repeating(sell, pause_s=0.01):
        wait_for_copy()
        cut(shop.daemon, hq.daemon)
        cut(hq.daemon, shop.daemon)
        wait_until(lambda: shop.daemon.state_of("hq") != "alive", DEADLINE_S, "the outage")
        sell_more()
        cut(shop.daemon)
        cut(hq.daemon)
        wait_for_copy()
        shop.stop_bridge()
        assert shop.daemon.terminate() == 0
        boot()
        shop.kill_bridge()
        shop.daemon.kill()
        boot()
        for machine in machines:
            upgrade(machine)
            wait_for_copy()
    wait_until(lambda: dump(copy) == dump(till), DEADLINE_S, "equal files")
    assert len(dump(copy)[0]) == len(sold)
    assert shop.bridge.poll() is None and hq.bridge.poll() is None
    assert not [it for machine in machines for it in machine.directory.glob("*.lost-*")]


@pytest.mark.parametrize("commit", release_cases(since=PROTOCOL_8))
def test_a_released_sender_is_continued_without_an_upload(daemons, tmp_path_factory, commit):
    """Each sender is killed, and the next one sends what the till has sold meanwhile. 1.0 continues today's too."""
    code = released_code(commit, tmp_path_factory)
    with released(code):
        shop, hq = (Machine(daemon, code) for daemon in daemons.start(("shop", "hq")))
    till, copy, images = shop.directory / "till.db", hq.directory / "shop.db", set()
    write(till, "CREATE TABLE sale AS SELECT randomblob(2000000) AS receipt")

    def send():
        shop.start_bridge(*KEEP, till, "--send-only")
        hq.start_bridge(*KEEP, copy, "--receive-only")
        for _ in range(2):
            write(till, "INSERT INTO sale VALUES (randomblob(50))")
            wait_until(lambda: dump(copy) == dump(till), DEADLINE_S, "equal files")
        with shop.daemon.connect() as node:
            images.add(SentStore(node, "till").editions()[0].base.ref)
        shop.kill_bridge()
        hq.stop_bridge()

    try:
        send()
        journal_mode = "wal" if commit == PROTOCOL_8 else "delete"
        upgrade(shop, hq)
        send()
        assert rows(till, "PRAGMA journal_mode") == [(journal_mode,)]
        if commit == OLDEST_PEER:
            shop.code = code
            write(till, "INSERT INTO sale VALUES (randomblob(50))")
            send()
    finally:
        for machine in (shop, hq):
            machine.kill_bridge()
    assert len(images) == len([*daemons.home.glob(".sql/*.sender")]) == 1
    assert not [*daemons.home.rglob("*.lost-*")]
