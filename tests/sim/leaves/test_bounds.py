"""What one leaf can cost a member, and what the two ends claim about a leaf."""

import pytest

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.access.rows import AccessRow
from peernode.protocol.clock import JUMP_HOLD_S
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import HEADERS, CollectionKind, CollectionMember
from peernode.protocol.core.disk import DiskState
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE
from peernode.protocol.features.leaves.member import intake, presence, session
from peernode.protocol.features.leaves.member.session import QUEUED_BYTES_MAX, WINDOW_BYTES
from peernode.protocol.features.leaves.member.shares import LEAF_BURST_S, LEAF_ROWS_PER_S, UPLOADED_ROW_COST
from peernode.protocol.features.leaves.messages import Row
from peernode.protocol.inputs import (
    CreateKeyspace,
    Delete,
    DiskChecked,
    DropKeyspace,
    Put,
    PutMany,
    WriteMembers,
)

from ...e2e.theft.forgery import increment_row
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
    """A full counter stays readable with its range, even if its rows are too large to accompany the refusal."""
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


def test_an_increment_counts_on_a_member_that_lacks_its_counter():
    """The counter has not arrived there yet. Once it has, the increment is added to it."""
    world, key = World(members=2), ("data", b"a/c")
    first, second = world.members
    world.crash(second)
    world.increment(first, key)
    world.until(lambda: world.read(world.a, key) == {b"1"}, 2, "the leaf lacks the counter")
    world.crash(first)
    world.boot(second)
    world.advance(15)
    world.increment(world.a, key)
    world.redials = True
    world.redial(world.a)
    world.until(lambda: world.read(second, key) == {b"1"}, 20, "the increment is invisible")
    world.boot(first)
    world.finish()
    assert world.read(first, key) == {b"2"}


@pytest.mark.parametrize("was_lww", [False, True])
@pytest.mark.parametrize("policy", ["manual", "fww"])
def test_a_leaf_does_not_take_the_name_of_a_dropped_keyspace(policy, was_lww):
    """That also holds if the name had been an `lww` keyspace before it was created."""
    world = World(members=1)
    hub, key = world.members[0], ("scans", b"a/1")
    if was_lww:
        world.ask(hub, Put, *key, b"")
        world.ask(hub, Delete, *key)
    created = world.ask(hub, CreateKeyspace, "scans", policy).definition
    world.on_sent = lambda *_: None  # it knows only the usual keyspaces
    world.redials = True
    world.change_access(AccessRow("a", False, Permission(Level.WRITE, Scope.KEYS, "scans", b"")))
    world.until(lambda: world.may(world.a, Level.WRITE, key), 5, "the grant does not arrive")
    world.ask(hub, DropKeyspace, "scans", created.id)
    world.advance(2)
    world.handle(world.a, Put(lambda _: None, *key, b"1"))
    world.advance(2)
    assert world.ask(hub, CreateKeyspace, "scans", policy).is_new
    world.until(lambda: world.may(world.a, Level.WRITE, key), 5, "the grant does not return")


@pytest.mark.parametrize("stored", ["packed set", "former counter", "former set"])
def test_a_small_upload_pays_for_the_stored_rows_that_it_makes_the_member_read(stored):
    """The member reads them after the push, to repair the key or to forward it."""
    world, owner, count = World(members=1), (DATA, b"a/big"), 300
    hub, names = world.members[0], [b"%d" % it for it in range(count)]
    parts, hlc = hub.node.components, hub.node.components.clock.last
    upload = Row(*owner, 0, hlc, HEADERS[CollectionKind.SET], refreshes=1)
    if stored == "packed set":
        value = packed.pack(CollectionKind.SET, [CollectionMember(it, b"") for it in names])
        world.ask(hub, Put, "data", owner[1], value)
    elif stored == "former counter":
        hub.disk.apply(tuple(increment_row(owner, hlc, it, 1).entry for it in range(count)))
        upload = Row(*owner, 0, hlc, None)
    else:
        world.ask(
            hub, WriteMembers, "data", owner[1], CollectionKind.SET, tuple((it, b"", 0) for it in names)
        )
        world.ask(hub, Put, "data", owner[1], b"text")
    judge = intake.Intake(parts)
    assert judge.objection([upload], world.a.node.components.uplink.mirror.ranges, hlc) is None
    assert judge.read_cost >= count
