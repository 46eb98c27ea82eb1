"""What version 0.5 added works beside today's code: leaves, identity backups, and a sender's log and its history."""

from __future__ import annotations

import json
import shutil
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import pytest

from peernode.bridges.history_space import GAP_MS_MIN
from peernode.client import PeernodeError
from peernode.version import VERSION

from ..e2e.bridges.keep import dump, write
from ..e2e.harness.daemons import Daemon, Daemons
from ..e2e.harness.leaves import add_leaf, await_uplink, start_leaf
from ..e2e.harness.ordering import await_in_sync
from ..e2e.harness.responders import replying, request, statuses
from ..waiting import wait_until
from . import PROTOCOL_8, VERSIONS
from .bridged_machines import DEADLINE_S, Machine, await_contents, released_machines
from .released import released, released_code
from .scanning import scan_all

pytestmark = pytest.mark.slow

OLD = VERSIONS[PROTOCOL_8]
GRANTS = ("read default prices/", "write default sales/")


@pytest.fixture
def code(tmp_path_factory: pytest.TempPathFactory) -> str:
    return released_code(PROTOCOL_8, tmp_path_factory)


def running(version: str, code: str) -> AbstractContextManager[None]:
    """Make the processes that are started within the block run `version`, which is 0.5 or today's."""
    return released(code) if version == OLD else nullcontext()


def add_shop(daemons: Daemons, hub: Daemon) -> Daemon:
    """Enroll a leaf, and wait until it has the keys of all its grants. Until then, it refuses writes."""
    leaf = add_leaf(daemons, hub, "shop", *GRANTS)
    await_in_sync(leaf)
    return leaf


def put(daemon: Daemon, key: str) -> None:
    with daemon.connect() as node:
        node.put(key, "v")


def await_key(daemon: Daemon, key: str) -> None:
    def is_stored() -> bool:
        with suppress(PeernodeError), daemon.connect() as node:  # a leaf refuses until its range is filled
            return node.get(key) is not None
        return False

    wait_until(is_stored, what=f"{key} on {daemon.name}")


def check_both_directions(member: Daemon, leaf: Daemon, name: str) -> None:
    """Assert that a new price reaches the leaf, and that a new sale reaches the member."""
    put(member, f"prices/{name}")
    await_key(leaf, f"prices/{name}")
    put(leaf, f"sales/{name}")
    await_key(member, f"sales/{name}")


def listed_leaves(member: Daemon, *fields: str) -> list[tuple[object, ...]]:
    with member.connect() as node:
        return [tuple(leaf[field] for field in fields) for leaf in node.call("leaf.list")["items"]]


def output_of(daemons: Daemons, *arguments: object) -> Any:
    """Run a command that must succeed, and return its JSON output."""
    done = daemons.command(*map(str, arguments), "--json")
    assert done.returncode == 0, done
    return json.loads(done.stdout)


# Leaves


@pytest.mark.long
@pytest.mark.parametrize(
    ("hub_version", "leaf_version"), [(OLD, VERSION), (VERSION, OLD)], ids=["old hub", "old leaf"]
)
def test_leaf_is_served_by_a_member_of_the_other_version(
    daemons: Daemons, code: str, hub_version: str, leaf_version: str
) -> None:
    """A second member, of the leaf's version, exchanges keys with it, lists it and asks it through that hub."""
    with running(hub_version, code):
        hub = daemons("hub").start()
    with running(leaf_version, code):
        leaf = add_shop(daemons, hub)
        office = daemons("office").start("--seed", hub.address)
    with hub.connect() as owner:
        owner.call("user.grant", name="shop", level="read", scope="topics", prefix="shop.")
    check_both_directions(office, leaf, "tea")

    expected = [("shop", "hub", leaf_version, True)]
    for member in (hub, office):
        wait_until(lambda it=member: listed_leaves(it, "user", "member", "version", "current") == expected)
    with running(leaf_version, code), replying(leaf, "shop.check", "echo open"):
        done = request(office, "shop.check", "--to", "shop", "--timeout", f"{DEADLINE_S}s", "--json")
    assert statuses(done) == {"shop": "ok"}


def test_leaf_and_hub_are_upgraded_and_downgraded(daemons: Daemons, code: str) -> None:
    """Each version keeps the leaf's identity and keys, and uploads what the other one has written offline."""
    with released(code):
        hub = daemons("hub").start()
        leaf = add_shop(daemons, hub)
    check_both_directions(hub, leaf, "first")
    identities = wait_until(lambda: listed_leaves(hub, "user", "id", "cloned"))

    for version in (VERSION, OLD):
        assert hub.terminate() == 0
        put(leaf, f"sales/before {version}")
        with leaf.connect() as shop:
            before = scan_all(shop)
        assert leaf.terminate() == 0
        with running(version, code):
            with start_leaf(leaf).connect() as shop:
                assert (shop.status()["version"], scan_all(shop)) == (version, before)
            hub.start(listen=hub.address)
        await_key(hub, f"sales/before {version}")
        check_both_directions(hub, leaf, version)
        assert listed_leaves(hub, "user", "id", "cloned") == identities
    assert "store.loss" not in hub.log.read_text() + leaf.log.read_text()


@pytest.mark.long
def test_identity_backup_is_restored_with_its_leaf_and_its_roster(daemons: Daemons, code: str) -> None:
    """Today's code replaces a hub from an archive of 0.5. A stopped member and a leaf of 0.5 return to it."""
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
    with released(code):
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
    """The sender stays at 0.5. Today's code and 0.5 recover every state, whichever of them has recorded it."""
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

    def check_history() -> None:
        assert dict(recover(copy, "--before", at_ms + 1) for at_ms in states) == states

    write(till, "CREATE TABLE sale (receipt); INSERT INTO sale VALUES (randomblob(100000))")
    shop.start_bridge("sql", "keep", till, "-k", "till", "--send-only")
    office.start_bridge("sql", "keep", copy, "-k", "till", "--receive-only")
    await_contents(dump, [copy], dump(till))
    commit("INSERT INTO sale VALUES ('tea')")
    commit("UPDATE sale SET receipt = 'a mistake' WHERE rowid = 2")
    office.stop_bridge()
    with released(code):
        periods = sql("history", copy)

    office.upgrade()
    assert all(old.items() <= new.items() for old, new in zip(periods, sql("history", copy), strict=True))
    office.start_bridge()
    commit("DELETE FROM sale WHERE rowid = 1")
    office.stop_bridge()
    assert len(states) == 3
    check_history()
    with released(code):
        check_history()
