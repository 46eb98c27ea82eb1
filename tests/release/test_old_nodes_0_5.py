"""What version 0.5 added to its stored data survives an upgrade: leaves, identity backups, and a copy's history."""

import json
import shutil
from typing import Any

import pytest

from peernode.bridges.history_space import GAP_MS_MIN

from ..e2e.bridges.keep import dump, write
from ..e2e.harness.daemons import Daemons
from ..e2e.harness.leaves import await_uplink, start_leaf
from ..e2e.harness.ordering import await_in_sync
from ..waiting import wait_until
from . import PROTOCOL_8
from .bridged_machines import Machine, await_contents, released_machines, upgrade
from .released import release_cases, released, released_code
from .scanning import scan_all
from .shops import add_shop, await_key, check_both_directions, listed_leaves, put

pytestmark = pytest.mark.slow


@pytest.fixture(params=release_cases(since=PROTOCOL_8))
def code(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    return released_code(request.param, tmp_path_factory)


def output_of(daemons: Daemons, *arguments: object) -> Any:
    """Run a command that must succeed, and return its JSON output."""
    done = daemons.command(*map(str, arguments), "--json")
    assert done.returncode == 0, done
    return json.loads(done.stdout)


# Leaves


def test_leaf_keeps_its_identity_and_its_unsent_writes(daemons: Daemons, code: str) -> None:
    """After the upgrade of both, the leaf has all its keys, and uploads what it has written offline."""
    with released(code):
        hub = daemons("hub").start()
        leaf = add_shop(daemons, hub)
    check_both_directions(hub, leaf, "first")
    identities = wait_until(lambda: listed_leaves(hub, "user", "id", "cloned"))
    assert hub.terminate() == 0
    put(leaf, "sales/offline")
    with leaf.connect() as shop:
        before = scan_all(shop)
    assert leaf.terminate() == 0

    with start_leaf(leaf).connect() as shop:
        assert scan_all(shop) == before
    hub.start(listen=hub.address)
    await_key(hub, "sales/offline")
    check_both_directions(hub, leaf, "later")
    assert listed_leaves(hub, "user", "id", "cloned") == identities
    assert "store.loss" not in hub.log.read_text() + leaf.log.read_text()


@pytest.mark.long
def test_identity_backup_is_restored_with_its_leaf_and_its_roster(daemons: Daemons, code: str) -> None:
    """Today's code replaces a hub from a released archive. A stopped member and a leaf return to it, upgraded."""
    archive = daemons.home / "hub.tar.gz"
    with released(code):
        hub, site = daemons.start(("hub", "site"))
        leaf = add_shop(daemons, hub)
        check_both_directions(hub, leaf, "saved")
        await_in_sync(hub)
        assert site.terminate() == 0
        with hub.connect() as node:
            wait_until(lambda: hub.state_of("site") != "alive")
            before = scan_all(node)
        output_of(daemons, "--node", "hub", "backup", "--identity", archive)
    assert leaf.terminate() == 0
    hub.kill()
    shutil.rmtree(hub.directory)

    output_of(daemons, "restore", "--identity", archive)
    with hub.start(listen=hub.address).connect() as node:
        assert scan_all(node) == before
        assert {it["name"]: it["present"] for it in node.roster()} == {"hub": True, "site": False}
    site.start()  # a restored hub serves leaves only after its first sync
    await_uplink(start_leaf(leaf))
    check_both_directions(hub, leaf, "later")


# The copy of a sender's file


@pytest.fixture
def machines(daemons, code):
    yield from released_machines(daemons, code)


@pytest.mark.long
def test_copy_continues_its_history_and_follows_the_page_log(
    daemons: Daemons, machines: list[Machine], code: str
) -> None:
    """Today's code recovers every state, whichever version has recorded it."""
    shop, office = machines
    till, copy = shop.directory / "till.db", office.directory / "copy.db"
    states: dict[int, object] = {}

    def sql(*arguments: object) -> Any:
        return output_of(daemons, "--node", office.daemon.name, "sql", *arguments)

    def recover(*arguments: object) -> tuple[int, object]:
        target = office.directory / "recovered.db"
        target.unlink(missing_ok=True)
        words = ("--node", office.daemon.name, "sql", "recover", *arguments, "--to", target, "--json")
        result = json.loads((done := daemons.command(*map(str, words))).stdout)
        is_late = result.get("arrived_ms", 0) >= result["at_ms"] + GAP_MS_MIN
        assert done.returncode == (8 if is_late else 0), done
        return result["at_ms"], dump(target)

    def commit(script: str) -> None:
        """Change the till, and note the state that the page log and the copy then have."""
        write(till, script)
        await_contents(dump, [copy], dump(till))
        at_ms, contents = recover("-k", "till")
        assert contents == dump(till)
        states[at_ms] = contents

    write(till, "CREATE TABLE sale (receipt); INSERT INTO sale VALUES (randomblob(100000))")
    shop.start_bridge("sql", "keep", till, "-k", "till", "--send-only")
    office.start_bridge("sql", "keep", copy, "-k", "till", "--receive-only")
    await_contents(dump, [copy], dump(till))
    commit("INSERT INTO sale VALUES ('tea')")
    commit("UPDATE sale SET receipt = 'a mistake' WHERE rowid = 2")
    office.stop_bridge()
    with released(code):
        periods = sql("history", copy)

    shop.stop_bridge()
    upgrade(shop, office)
    shop.start_bridge()
    assert all(old.items() <= new.items() for old, new in zip(periods, sql("history", copy), strict=True))
    office.start_bridge()
    commit("DELETE FROM sale WHERE rowid = 1")
    office.stop_bridge()
    assert len(states) == 3
    assert dict(recover(copy, "--before", at_ms + 1) for at_ms in states) == states
