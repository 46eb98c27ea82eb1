"""Writes that one disk has lost return from another, or are shown, and undo no purged delete."""

import pytest

from peernode.protocol.features.claims.overrides import AcknowledgeDamage
from peernode.protocol.inputs import Delete

from . import hub_faults
from .fleet import usual_grants
from .hub_scripts import SET, shown, take_grant
from .scripts import SALE, SHARED, THIRD, purge
from .stored_rows import start, stored_as
from .world import World


@pytest.mark.parametrize("is_restarted", [False, True])
def test_vanished_row_returns_from_a_leaf_that_was_away(is_restarted):
    """The hub has accepted the loss by then. A key that it has deleted and purged does not return."""
    world, hub = start()
    world.put(world.a, deleted := ("data", b"a/3"))
    world.go_away(world.a)
    purge(world, hub, deleted)
    sale = world.put(world.b, SHARED)
    world.go_away(world.b)
    hub.disk.lose(stored_as(SHARED))
    world.restart(hub)
    world.advance(5)
    world.ask(hub, AcknowledgeDamage)
    if is_restarted:
        world.restart(hub)
        world.advance(5)
    world.come_back(world.a)
    world.come_back(world.b)
    assert (world.shown(hub, SHARED), world.shown(world.a, SHARED)) == ({sale}, {sale})
    assert not world.shown(hub, deleted)
    assert world.is_settled(world.a)


def test_older_offline_write_does_not_outlast_a_corrupt_row():
    """A leaf that holds the later version returns it."""
    world, hub = start()
    world.redials = False
    world.disconnect(world.a)
    world.put(world.a, SHARED)
    world.go_away(world.a)
    newer = world.put(world.b, SHARED)
    world.go_away(world.b)
    world.damage(hub, stored_as(SHARED))
    world.come_back(world.a)
    world.come_back(world.b)
    assert [world.shown(it, SHARED) for it in (hub, world.a, world.b)] == [{newer}] * 3


def test_deletes_of_a_lost_hub_return_with_its_other_writes():
    """Otherwise a set would end in a state that it never had."""
    world = World(members=1, tombstones_kept=1000)
    (hub,), names = world.members, [b"%d" % number for number in range(4)]
    world.put(hub, SALE)
    world.put(hub, expired := ("data", b"a/w"))
    for name in names[:3]:
        world.add(world.a, SET, name)
        world.add(world.a, emptied := ("data", b"a/2s"), name)
    backup = hub_faults.back_up(world, hub)
    world.delete(hub, SALE)
    world.put(hub, expired, ttl_ms=500)
    world.remove(hub, SET)
    world.add(hub, SET, names[3])
    world.advance(0.1)
    world.handle(hub, Delete(lambda _: None, *emptied))
    world.advance(2)
    world.history.clear()
    world.forget_shown(world.a)
    hub_faults.restore(world, backup)
    hub_faults.serve_from(world, world.a, hub)
    world.until(lambda: world.is_settled(world.a), 10, "the leaf does not settle")
    for host in (hub, world.a):
        assert [world.read(host, key) for key in (SALE, expired, emptied, SET)] == [set()] * 3 + [
            set(names[1:])
        ]
    assert not world.refused(world.a)


def test_old_disk_keeps_a_write_that_its_original_had_set_aside_before_a_purge():
    """It could undo a purged delete, so it is only shown. The writes that the member has or has replaced are not."""
    world = World(members=1)
    (hub,) = world.members
    world.disconnect(world.a)
    sale, shared = world.put(world.a, SALE), world.put(world.a, SHARED)
    world.advance(0.1)
    disk = world.a.disk.copy()
    take_grant(world, hub)
    world.put(hub, THIRD)
    world.put(world.a, ("data", b"shared/9"))
    world.advance(0.3)
    world.redials = False
    world.disconnect(world.a)
    world.set_grants("a", usual_grants("a"))
    purge(world, hub, THIRD)
    world.restart(world.a, disk)
    hub_faults.serve_from(world, world.a, hub)
    world.advance(1)
    assert shown(world, world.a) == {SALE: sale}
    assert [world.read(hub, key) for key in (SALE, SHARED, THIRD)] == [set(), {shared}, set()]
