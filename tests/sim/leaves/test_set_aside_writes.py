"""A write that a leaf has set aside is neither overtaken by a bridge's delete, nor replaced by another one."""

import msgspec
import pytest

from peernode.protocol.access.rights import Level
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.features.leaves.member import uploads
from peernode.protocol.features.leaves.messages import Verdict
from peernode.protocol.inputs import Put

from .regrants import SET, WITHOUT_OWN, regrant, shown
from .scripts import OTHER, SALE
from .world import LONG_MS, World

FILE = msgspec.msgpack.encode([0, 0, 0, 0, ["file"]])
DELETE = msgspec.msgpack.encode([0, 0, 0, 0, []])


@pytest.mark.parametrize("restarts", [False, True])
def test_a_delete_made_offline_does_not_overtake_a_write_that_waits(restarts, monkeypatch):
    """As when a file is renamed: the members must not lose the old name before they have the new one."""
    world = World(members=1)
    (hub,), leaf = world.members, world.a
    world.ask(leaf, Put, *OTHER, FILE)
    world.advance(0.5)
    objection = uploads.Uploads._objection
    with monkeypatch.context() as patch:
        patch.setattr(
            uploads.Uploads,
            "_objection",
            lambda *it: (Verdict.WAITS, "a test") if it[4].rows[0].key == SALE[1] else objection(*it),
        )
        world.ask(leaf, Put, *SALE, FILE)
        world.advance(2)
        world.disconnect(leaf)
        world.ask(leaf, Put, *OTHER, DELETE)
        world.advance(0.1)
        if restarts:
            world.restart(leaf)
        world.connect(leaf, hub)
        world.advance(10)
        assert [world.read(hub, key) for key in (SALE, OTHER)] == [set(), {FILE}]
    world.advance(40)
    assert [world.read(hub, key) for key in (SALE, OTHER)] == [{FILE}, {DELETE}]


def test_a_change_of_user_keeps_a_write_that_was_refused_before():
    """The key has the member's value again by then, which is the same after the change."""
    world = World(members=1)
    leaf = world.a
    world.put(leaf, SALE)
    world.advance(0.5)
    world.disconnect(leaf)
    correction = world.put(leaf, SALE)
    world.advance(0.1)
    regrant(world, WITHOUT_OWN | {b"a/": Level.READ})
    assert shown(world) == {b"data/a/1": correction}
    world.disconnect(leaf)
    world.set_grants("a", WITHOUT_OWN | {b"a/": Level.WRITE})
    change_user(world)
    assert list(shown(world).values()) == [correction]


def change_user(world: World) -> None:
    world.advance(0.5)
    world.a.node.components.uplink.mirror.state.user = "former"
    world.connect(world.a, world.members[0])
    world.advance(2)


def test_a_change_of_user_finds_a_set_equal_to_its_restored_form():
    """A restore writes it as one packed value."""
    world = World(members=1)
    (hub,), leaf = world.members, world.a
    world.disconnect(leaf)
    world.add(leaf, SET)
    world.advance(0.1)
    fields = {name: packed.PackedField(1, b"") for name in world.read(leaf, SET)}
    world.ask(hub, Put, *SET, packed.encode(CollectionKind.SET, fields))
    change_user(world)
    assert shown(world) == {}


def test_a_change_of_user_keeps_a_ttl_that_was_set_or_extended_offline():
    """A key that differs only in its TTL stays in `local/refused`."""
    world = World(members=1)
    leaf = world.a
    world.add(leaf, SET)
    world.put(leaf, SALE, ttl_ms=LONG_MS)
    world.put(leaf, OTHER, ttl_ms=LONG_MS)
    world.advance(0.5)
    world.disconnect(leaf)
    world.touch(leaf, SET)
    world.touch(leaf, SALE, 2 * LONG_MS)
    change_user(world)
    assert list(shown(world)) == [b"data/a/1", b"data/a/s"]
