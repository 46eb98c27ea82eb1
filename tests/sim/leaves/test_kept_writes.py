"""What a leaf shows, counts and retries of the writes that its member does not take."""

import pytest

from peernode.protocol.access.rights import Level
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE
from peernode.protocol.features.leaves.member import intake
from peernode.protocol.inputs import Delete

from .fleet import usual_grants
from .regrants import COUNTER, DOCUMENT, SET, WITHOUT_OWN, regrant, shown
from .scripts import OTHER, PRICE, SALE, THIRD, cut, purge
from .world import LONG_MS, World


def status(world: World):
    return world.a.node.components.uplink.status()


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("grants", [WITHOUT_OWN, WITHOUT_OWN | {b"a/": Level.READ}], ids=["none", "read"])
def test_writes_of_all_kinds_arrive_whole_when_their_grant_returns(grants, restarts):
    """Meanwhile each is shown as what it was: an increment without the part that the member already has."""
    world = World(members=1)
    (hub,), leaf = world.members, world.a
    world.put(leaf, OTHER)
    world.increment(leaf, COUNTER)
    world.add(leaf, SET)
    world.advance(0.5)
    world.disconnect(leaf)
    sale, document = world.put(leaf, SALE, ttl_ms=LONG_MS), world.put(leaf, DOCUMENT)
    world.delete(leaf, OTHER)
    world.remove(leaf, SET)
    world.add(leaf, SET)
    for _ in range(2):
        world.increment(leaf, COUNTER)
    world.advance(0.1)
    members = world.read(leaf, SET)
    regrant(world, grants)
    views = shown(world)
    assert views.pop(b"data/a/s")
    assert views == {
        b"data/a/1": sale,
        b"data/a/2": b"(deleted)",
        b"data/a/c": b"(incremented by 2)",
        b"both/a/1": document,
    }
    assert status(world).refused_keys == 5
    if restarts:
        world.restart(leaf)
    regrant(world, usual_grants("a"))
    assert shown(world) == {}
    read = [world.read(hub, key) for key in (SALE, OTHER, COUNTER, SET, DOCUMENT)]
    assert read == [{sale}, set(), {b"3"}, members, {document}]
    assert hub.node.queries.root_store.get(*SALE, world.instant(hub)).has_expiry
    world.finish()


def test_a_write_that_was_given_up_or_predates_the_horizon_is_not_retried():
    """The old one stays, because it could undo a purged delete."""
    world = World(members=1)
    (hub,), leaf = world.members, world.a
    world.disconnect(leaf)
    old = world.put(leaf, SALE)
    world.advance(0.1)
    world.put(hub, SALE)
    purge(world, hub, SALE)
    world.put(leaf, OTHER)
    kept = world.put(leaf, THIRD)
    regrant(world, WITHOUT_OWN)
    world.ask(leaf, Delete, REFUSED_KEYSPACE, b"data/a/2")
    regrant(world, usual_grants("a"))
    assert [world.read(hub, key) for key in (SALE, OTHER, THIRD)] == [set(), set(), {kept}]
    assert shown(world) == {b"data/a/1": old}
    world.put(leaf, SALE)
    world.advance(0.5)
    assert shown(world) == {}


def test_the_increments_that_a_full_counter_refuses_add_up_and_arrive_later(monkeypatch):
    """They are kept as one row, and retried after the next start."""
    world = World(members=1)
    (hub,), leaf = world.members, world.a
    world.increment(hub, COUNTER)
    world.advance(0.5)
    with monkeypatch.context() as patch:
        patch.setattr(intake, "COUNTER_ROWS_MAX", 1)
        for _ in range(3):
            world.increment(leaf, COUNTER)
            world.advance(0.5)
        world.put(leaf, SALE)
        world.advance(0.5)
        world.restart(leaf)
        world.connect(leaf, hub)
        world.advance(2)
    assert shown(world) == {b"data/a/c": b"(incremented by 3)"}
    world.restart(leaf)
    world.finish()
    assert (shown(world), world.read(hub, COUNTER)) == ({}, {b"4"})


@pytest.mark.parametrize("restarts", [False, True])
def test_a_key_that_waits_delays_only_itself_and_its_commit(restarts):
    """It stays readable and unsent, the leaf is not current, and it arrives once its predecessor has."""
    world = World(members=2)
    (first, second), leaf = world.members, world.a
    cut(world, second)
    world.put(first, DOCUMENT)
    world.advance(0.5)
    world.connect(leaf, second)
    world.advance(0.5)
    edit, companion = world.put(leaf, DOCUMENT), world.put(leaf, OTHER)
    world.advance(0.1)
    if restarts:
        world.restart(leaf)
        world.connect(leaf, second)
    sale = world.put(leaf, SALE)
    world.advance(5)
    assert [world.read(second, key) for key in (SALE, OTHER, DOCUMENT)] == [{sale}, set(), set()]
    assert [world.read(leaf, key) for key in (OTHER, DOCUMENT)] == [{companion}, {edit}]
    assert [it[:2] for it in status(world).waiting_keys] == [DOCUMENT]
    world.finish()
    assert (status(world).waiting_keys, world.read(second, DOCUMENT)) == ((), {edit})


def test_a_hub_on_an_older_disk_gets_back_what_it_had_changed():
    """Nothing tells the hub of the rollback, so its version vector soon claims the lost writes."""
    world = World(members=1)
    (hub,), leaf = world.members, world.a
    disk, sale = hub.disk.copy(), world.put(leaf, SALE)
    world.put(leaf, OTHER)
    world.increment(hub, COUNTER)
    world.advance(0.5)
    world.touch(hub, SALE)
    corrected = world.put(hub, OTHER)
    world.increment(leaf, COUNTER)
    world.advance(0.5)
    world.restart(hub, disk)
    world.advance(1)
    for _ in range(30):
        world.put(hub, PRICE)
    world.finish()
    assert [world.read(hub, key) for key in (SALE, OTHER, COUNTER)] == [{sale}, {corrected}, {b"2"}]
