"""The only member gets the writes that its disk has lost back from leaves, also after it has accepted the loss."""

import pytest

from peernode.protocol.features.claims.overrides import AcknowledgeDamage

from .scripts import SHARED, purge
from .test_damaged_member import start, stored_as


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
