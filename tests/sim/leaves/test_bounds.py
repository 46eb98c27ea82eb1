"""What one leaf can cost a member, and what the two ends claim about a leaf."""

import pytest

from peernode.protocol.access.rights import Level
from peernode.protocol.access.rows import AccessRow
from peernode.protocol.clock import JUMP_HOLD_S
from peernode.protocol.core.disk import DiskState
from peernode.protocol.features.leaves import intake, presence, session
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE
from peernode.protocol.features.leaves.session import QUEUED_BYTES_MAX, WINDOW_BYTES
from peernode.protocol.features.leaves.shares import LEAF_BURST_S, LEAF_ROWS_PER_S, UPLOADED_ROW_COST
from peernode.protocol.inputs import DiskChecked, PutMany

from ..cluster.hosts import Host
from .fleet import GC_AGE_S
from .scripts import DATA, PRICE, SALE
from .world import World


def fill(world, host, prefix, count, size=10):
    world.ask(host, PutMany, "data", tuple((prefix + b"%d" % it, bytes(size), None) for it in range(count)))


def known(world, leaf):
    hub = world.members[0]
    leaves = hub.node.queries.known_leaves(world.instant(hub))
    return next(it for it in leaves if it.client == leaf.keys.node_id)


def test_an_idle_leaf_is_sent_nothing_whatever_others_write():
    """Neither rows nor heads travel to a leaf whose ranges have not changed."""
    world = World(members=1)
    world.advance(1)
    before = world.uplinks[world.b].bytes_down
    world.put(world.a, SALE)
    fill(world, world.members[0], b"other/", 10)
    world.advance(60)
    assert world.uplinks[world.b].bytes_down == before


def test_a_slow_leaf_has_a_bounded_queue_and_catches_up():
    """It is listed as not current meanwhile, and the other leaf is served."""
    world = World(members=1)
    link = world.uplinks[world.a]
    link.holds_down = True
    for batch in range(30):
        fill(world, world.members[0], b"prices/%d/" % batch, 5, 10_000)
    world.advance(2)
    assert sum(len(it.payload) for it in link.down) < 2 * WINDOW_BYTES
    assert world.members[0].node.components.gateway.sessions[link.id].queued_bytes <= QUEUED_BYTES_MAX
    assert (known(world, world.a).is_current, known(world, world.b).is_current) == (False, True)
    world.finish()


def test_uploads_are_limited_in_rate():
    """A backlog beyond the burst takes its time, and another leaf's write does not wait for it."""
    world, rate = World(members=1), LEAF_ROWS_PER_S // UPLOADED_ROW_COST
    fill(world, world.a, b"a/", int(rate * (LEAF_BURST_S + 2.5)))
    world.advance(1.5)
    value = world.put(world.b, ("data", b"b/1"))
    world.advance(0.2)
    assert world.read(world.members[0], ("data", b"b/1")) == {value}
    assert world.a.node.components.uplink.status().waiting_rows > 0
    world.until(lambda: world.is_settled(world.a), 10, "the upload does not end")


def test_a_broken_round_leaves_its_keyspace_half_synced():
    """The mark survives a restart, and ends with the next whole round."""
    world = World(members=1)
    world.disconnect(world.a)
    fill(world, world.members[0], b"prices/", 600)
    world.connect(world.a, world.members[0])
    world.step_until(lambda: world.a.disk.get(DATA, PRICE[1]) is not None)
    world.restart(world.a)
    assert world.a.node.queries.is_half_synced(DATA)
    world.finish()
    assert not world.a.node.queries.is_half_synced(DATA)


def test_two_machines_with_one_identity_both_work_and_are_reported():
    """A restart of a single machine is not reported."""
    world = World(members=2)
    world.redials = True
    world.restart(world.a)
    world.advance(3)
    assert not known(world, world.a).is_cloned
    clone = Host("a2", world.a.keys, 0)
    clone.disk = world.a.disk.copy()
    world.leaves.append(clone)
    world.boot(clone)
    world.redial(clone)
    for leaf in (world.a, clone):
        world.increment(leaf, ("data", b"a/c"))
    world.advance(3)
    assert known(world, world.a).is_cloned
    world.finish()


def test_a_ttl_that_is_set_after_a_boot_in_1970_lasts():
    """The leaf continues from its last timestamp until it has a better clock."""
    world = World(members=1)
    world.a.skew_ms = -world._true_ms
    world.restart(world.a)
    value = world.put(world.a, SALE, ttl_ms=600_000)
    world.finish()
    assert world.read(world.members[0], SALE) == {value}


@pytest.mark.parametrize("is_large", [False, True])
def test_a_refused_key_never_reads_as_absent(monkeypatch, is_large):
    """The member's rows come with the refusal. If they are too large for that, the range is unavailable meanwhile."""
    monkeypatch.setattr(intake, "COUNTER_ROWS_MAX", 2)
    world, key = World(members=1), ("data", b"shared/c")
    for host in (world.members[0], world.b, world.b):
        world.increment(host, key)
        world.advance(0.3)
    monkeypatch.setattr(session, "QUEUED_BYTES_MAX", 0 if is_large else QUEUED_BYTES_MAX)
    world.increment(world.a, key)
    world.step_until(
        lambda: world.read(world.a, (REFUSED_KEYSPACE, b"data/shared/c")) == {b"(incremented by 1)"}
    )
    assert world.a.node.components.uplink.status().refusal == intake.COUNTER_FULL
    if is_large:
        assert not world.may(world.a, Level.READ, key)
    else:
        assert (world.may(world.a, Level.WRITE, key), world.read(world.a, key)) == (True, {b"3"})
    world.finish()


def test_a_leaf_downloads_as_soon_as_its_disk_has_space():
    """The pause between its failed rounds has grown to half a minute by then."""
    world = World(members=1)
    world.a.full = True
    world.handle(world.a, DiskChecked(DiskState(lacks_space=True)))
    value = world.put(world.members[0], PRICE)
    world.advance(40)
    world.a.full = False
    world.handle(world.a, DiskChecked(DiskState()))
    world.until(lambda: world.read(world.a, PRICE) == {value}, 2, "the leaf keeps waiting")


def test_the_records_of_a_removed_leaf_are_deleted():
    """Those of the other leaf stay."""
    world = World(members=2)
    for leaf in world.leaves:
        for member in world.members:
            world.connect(leaf, member)
            world.put(leaf, ("data", leaf.name.encode() + b"/1"))
            world.advance(0.5)
    world.change_access(AccessRow("a", is_removal=True))
    world.advance(3 * GC_AGE_S)
    for member in world.members:
        kept = [presence.client_of(it) for it in member.disk.scan(0, b"\0leaf-", None) if it.value]
        assert kept == 4 * [world.b.keys.node_id]


def test_an_absence_counts_from_the_end_of_the_link_across_restarts(monkeypatch):
    """The member could not record that end, and the link was opened long before."""
    monkeypatch.setattr(presence, "RUNNING_NOTE_S", 2.0)
    world = World(members=1)
    world.advance(20)
    crashed_ms = world._true_ms
    for running_s in (JUMP_HOLD_S + 5, 1):
        world.restart(world.members[0])
        world.advance(running_s)
    leaf = known(world, world.a)
    assert (leaf.is_connected, leaf.is_orphaned) == (False, False)
    assert crashed_ms - 10_000 < leaf.last_contact_ms <= crashed_ms
