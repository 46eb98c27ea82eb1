"""While a member's disk is short, a leaf pays for new chunks, and for references only if they inflate a backup."""

import pytest

from peernode.protocol.core.disk import DiskState
from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves.link import ChargeLeafChunk
from peernode.protocol.features.leaves.member.space import COPIES, Space
from peernode.protocol.inputs import DiskChecked

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop
from .scripts import DATA
from .world import World

MIB = 1 << 20


def short_of_space() -> World:
    """Return a world in which a user's share is less than 1 MiB."""
    world = World(members=1)
    world.handle(world.members[0], DiskChecked(DiskState(total_bytes=40 * MIB, free_bytes=7 * MIB)))
    return world


def refer_to_one_blob() -> None:
    world = short_of_space()
    (hub,), blob = world.members, world.new_blob()
    catalog = hub.node.components.blobs.catalog
    catalog.bytes_stored[DATA] = blob.size
    keys = [("data", b"a/%d" % number) for number in range(2 * COPIES)]
    for key in keys:
        world.put(world.a, key, value=blob.packed)
        world.advance(1)
        if world.read(hub, key):  # as the I/O layer does
            catalog[DATA].set_referrer(key[1], [blob], world.now)
    taken = sum(bool(world.read(hub, key)) for key in keys)
    require(taken >= COPIES, "new data: a reference to a stored blob waits")
    require(taken <= COPIES, "backup: references exceed the chunks without limit")


def send_chunks() -> None:
    world, outcomes = short_of_space(), []
    hub, link = world.members[0], world.uplinks[world.a].id
    for size, bytes_left in [(1000, MIB), *[(50_000, 50_000)] * 20]:
        world.handle(hub, ChargeLeafChunk(outcomes.append, link, size, 1, bytes_left))
    whole, first, *_, last = (isinstance(outcome, RequestError) for outcome in outcomes)
    require(whole and not first, "share: a blob begins although its rest does not fit")
    require(last, "share: chunks that no row refers to are free")


@pytest.mark.parametrize("schedule", [refer_to_one_blob, send_chunks])
def test_schedule(schedule):
    """Stored data is free, new data is not, and a backup stays within a multiple of the stored chunks."""
    schedule()


@caught_by(refer_to_one_blob, "new data")
def every_reference_costs(patch):
    "A reference costs the size of its blob."
    patch.setattr(Space, "_repeated_bytes", lambda _, keyspace, added_bytes=0: added_bytes)


@caught_by(refer_to_one_blob, "backup")
def no_reference_costs(patch):
    "References are free."
    patch.setattr(Space, "_repeated_bytes", lambda *_: 0)


@caught_by(send_chunks, "share")
def chunks_are_free(patch):
    "A member checks the share before each chunk, but charges nothing."
    patch.setattr(Space, "charge", noop)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant(mutant):
    """Each wrong rule is caught."""
    mutant.assert_caught()
