"""A till keeps writing while its daemons fail and its sender is upgraded or downgraded, and the copy ends equal."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ..e2e.bridges.keep import dump, rows, write
from ..e2e.bridges.running import repeating
from ..e2e.harness.daemons import cut, environment
from ..waiting import wait_until
from . import PROTOCOL_8, PROTOCOL_9, SCHEMA_7
from .bridged_machines import DEADLINE_S, Machine
from .released import released, released_code

pytestmark = pytest.mark.slow

KEEP = ("sql", "keep", "-k", "till")


@pytest.fixture
def code(tmp_path_factory):
    return released_code(SCHEMA_7, tmp_path_factory)


@pytest.fixture
def machines(daemons, code):
    """Yield two machines whose daemons run version 0.4, and whose bridges run today's code."""
    with released(code):
        both = [Machine(daemon, "") for daemon in daemons.start(("shop", "hq"), may_be_cut=True)]
    yield both
    for machine in both:
        machine.kill_bridge()
        print(machine.log.read_text())  # shown if the test has failed


@pytest.mark.long
def test_a_till_writes_through_an_outage_a_reboot_a_power_cut_and_an_upgrade(machines, code):
    """No sale fails, the copy catches up after each fault, and the `sql keep` of 0.4 cannot write the keyspace."""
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
            machine.upgrade()
            wait_for_copy()
    wait_until(lambda: dump(copy) == dump(till), DEADLINE_S, "equal files")
    assert len(dump(copy)[0]) == len(sold)
    assert shop.bridge.poll() is None and hq.bridge.poll() is None
    assert not [it for machine in machines for it in machine.directory.glob("*.lost-*")]
    write(old := hq.directory / "old.db", "CREATE TABLE other (a)")
    command = [sys.executable, "-P", "-m", "peernode", "--node", "hq", *KEEP, str(old)]
    with released(code):
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            env=environment(hq.daemon.home),
            timeout=DEADLINE_S,
            check=False,
        )
    assert result.returncode and "requires coordinated" in result.stderr


@pytest.mark.long
def test_a_sender_of_0_5_is_upgraded_and_downgraded_without_an_upload(daemons, tmp_path_factory):
    """Each sender is killed, so 0.5 leaves a WAL. Today's does not switch the file back, but follows if told to."""
    code = released_code(PROTOCOL_8, tmp_path_factory)
    with released(code):
        shop, hq = daemons.start(("shop", "hq"))
    old, new, receiver = Machine(shop, code), Machine(shop, ""), Machine(hq, code)
    till, copy, images = old.directory / "till.db", receiver.directory / "shop.db", set()
    write(till, "CREATE TABLE sale AS SELECT randomblob(2000000) AS receipt")

    def sell():
        write(till, "INSERT INTO sale VALUES (randomblob(50))")

    try:
        receiver.start_bridge(*KEEP, copy, "--receive-only")
        for turn, machine in enumerate((old, new, old, new)):
            machine.start_bridge(*KEEP, till, "--send-only")
            wait_until(lambda: "shop sends" in machine.log.read_text(), DEADLINE_S, "the sender")  # noqa: B023
            assert rows(till, "PRAGMA journal_mode") == [("wal",)]
            if turn == 1:
                assert rows(till, "PRAGMA journal_mode=DELETE") == [("delete",)]
            for _ in range(2):
                sell()
                wait_until(lambda: dump(copy) == dump(till), DEADLINE_S, "equal files")
            with shop.connect() as node:
                images.add(SentStore(node, "till").editions()[0].base.ref)
            machine.kill_bridge()
            machine.log.unlink()
            if machine is new:
                sell()
    finally:
        for machine in (old, new, receiver):
            machine.kill_bridge()
    assert len(images) == 1
    assert not [*daemons.home.rglob("*.lost-*"), *daemons.home.glob(".sql/*/state")]


def test_the_directory_of_a_sender_of_0_6_is_used_by_both_versions(daemons, tmp_path_factory):
    """Each sender is killed, and the next one sends what the till has sold meanwhile, without a new upload."""
    code = released_code(PROTOCOL_9, tmp_path_factory)
    with released(code):
        shop = daemons("shop").start()
    old, new, receiver = (
        Machine(shop, code),
        Machine(shop, ""),
        Machine(daemons("hq").start("--seed", shop.address), ""),
    )
    till, copy, images = old.directory / "till.db", receiver.directory / "shop.db", set()
    write(till, "CREATE TABLE sale AS SELECT randomblob(2000000) AS receipt")
    try:
        receiver.start_bridge(*KEEP, copy, "--receive-only")
        for machine in (old, new, old):
            write(till, "INSERT INTO sale VALUES (randomblob(50))")
            machine.start_bridge(*KEEP, till, "--send-only")
            wait_until(lambda: dump(copy) == dump(till), DEADLINE_S, "equal files")
            with shop.connect() as node:
                images.add(SentStore(node, "till").editions()[0].base.ref)
            machine.kill_bridge()
    finally:
        for machine in (old, new, receiver):
            machine.kill_bridge()
    assert len(images) == len([*daemons.home.glob(".sql/*.sender")]) == 1
    assert not [*daemons.home.rglob("*.lost-*")]
