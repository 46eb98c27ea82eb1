"""The receipts of a member that was replaced."""

from peernode.protocol.features.leaves.member.receipts import RECEIPT_PREFIX
from peernode.protocol.lifecycle.removal import ForgetMember

from .fleet import GC_AGE_S
from .scripts import SALE
from .world import World


def authors(member):
    return {it.key[-32:] for it in member.disk.scan(0, RECEIPT_PREFIX, None) if it.value}


def test_a_receipt_stays_until_every_member_has_adopted_it():
    """The leaf then neither repeats a write whose delete was purged, nor skips the one that it has not sent."""
    world = World(members=3)
    old, first, second = world.members
    world.put(world.a, SALE)
    world.advance(1)
    for leaf in world.leaves:
        world.disconnect(leaf)
    world.delete(first, SALE)
    unsent = world.put(world.a, ("data", b"a/unsent"))
    world.advance(1)
    world.crash(old)
    for _ in range(120):
        world.handle(first, ForgetMember(lambda _: None, old.name))
        world.advance(0.5)
        if not any(
            old.keys.node_id in it.node.components.cluster.lasting_data_peers() for it in (first, second)
        ):
            break
        second.full = True
    world.advance(3 * GC_AGE_S)
    assert authors(first) == {old.keys.node_id, first.keys.node_id}
    second.full = False
    present = {first.keys.node_id, second.keys.node_id}
    world.until(lambda: authors(first) == authors(second) == present, 90, "the old receipt stays")
    world.advance(3 * GC_AGE_S)
    world.connect(world.a, second)
    world.until(lambda: world.is_settled(world.a), 10, "the leaf does not upload")
    assert (world.read(second, SALE), world.read(second, ("data", b"a/unsent"))) == (set(), {unsent})
