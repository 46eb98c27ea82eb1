"""A leaf that runs on an older copy of its disk repeats no write that the original has uploaded."""

import pytest

from ..cluster.hosts import Host
from .clock_scripts import HOUR_MS
from .fleet import usual_grants
from .history import Key
from .hub_faults import delete_and_purge
from .regrants import WITHOUT_OWN, regrant, shown
from .scripts import OTHER
from .world import World

KEYS = [("data", b"a/1"), ("first", b"a/1"), ("both", b"a/1")]


def write_offline(world: World, key: Key, lead_ms: int = 0) -> None:
    world.a.skew_ms = lead_ms
    world.restart(world.a)
    world.advance(0.1)
    world.put(world.a, key)
    world.advance(0.1)


def upload(world: World, hub: Host) -> None:
    """Upload all that waits. A further write lets a copy of the disk notice that it is one."""
    world.connect(world.a, hub)
    world.advance(1)
    world.put(world.a, OTHER)
    world.connect(world.b, hub)
    world.until(world.is_calm, 5, "the uploads do not arrive")


def test_a_write_with_a_repaired_timestamp_does_not_replace_a_later_one():
    """The original has uploaded it under a lineage that the copy does not know."""
    world = World(members=1)
    (hub,), key = world.members, KEYS[0]
    write_offline(world, key, HOUR_MS)
    disk = world.a.disk.copy()
    upload(world, hub)
    later = world.put(hub, key)
    world.advance(0.5)
    world.restart(world.a, disk)
    world.finish()
    assert world.read(hub, key) == {later}


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key[0])
@pytest.mark.parametrize("lead_ms", [0, HOUR_MS])
def test_a_write_does_not_undo_a_purged_delete(key, lead_ms):
    """The copy cannot know whether it has arrived, so `local/refused` shows it."""
    world = World(members=1)
    (hub,) = world.members
    write_offline(world, key, lead_ms)
    disk = world.a.disk.copy()
    upload(world, hub)
    delete_and_purge(world, hub, key)
    world.restart(world.a, disk)
    world.finish()
    assert (world.read(hub, key), list(world.refused(world.a))) == (set(), [key])


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key[0])
def test_a_write_that_a_later_run_has_replaced_does_not_undo_a_purged_delete(key):
    """No row of the first run was left to upload."""
    world = World(members=1)
    (hub,) = world.members
    write_offline(world, key)
    disk = world.a.disk.copy()
    write_offline(world, key)
    upload(world, hub)
    delete_and_purge(world, hub, key)
    world.restart(world.a, disk)
    world.finish()
    assert world.read(hub, key) == set()


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key[0])
def test_a_refused_write_does_not_undo_a_purged_delete(key):
    """The original has uploaded it when its grant returned."""
    world = World(members=1)
    (hub,) = world.members
    write_offline(world, key)
    regrant(world, WITHOUT_OWN)
    disk = world.a.disk.copy()
    regrant(world, usual_grants("a"))
    assert (len(world.read(hub, key)), shown(world)) == (1, {})
    delete_and_purge(world, hub, key)
    world.restart(world.a, disk)
    world.finish()
    assert world.read(hub, key) == set()
