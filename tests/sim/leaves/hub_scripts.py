"""Scripted schedules in which a member is stale, restored, damaged or replaced, or one key has to wait."""

from peernode.protocol.access.rights import Level
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE

from ..cluster.checks import require
from ..cluster.hosts import Host
from . import hub_faults
from .fleet import usual_grants
from .history import DELETED
from .scripts import OTHER, SALE, SHARED, THIRD, purge, script
from .world import LONG_MS, World

COUNTER, SET, FILE = ("data", b"a/c"), ("data", b"a/s"), ("both", b"a/1")


def take_grant(world: World, hub: Host) -> None:
    world.set_grants("a", usual_grants("a") | {b"a/": Level.READ})
    hub_faults.serve_from(world, world.a, hub)
    world.advance(0.3)


def return_grant(world: World, hub: Host) -> None:
    world.set_grants("a", usual_grants("a"))
    hub_faults.serve_from(world, world.a, hub)
    world.advance(0.3)


def shown(world: World, leaf: Host) -> dict[tuple[str, bytes], bytes]:
    return {key: entry.value for key, entry in world.refused(leaf).items()}


# The only copy of a write


@script(members=2)
def member_lacks_a_grant(world: World, first: Host, second: Host) -> None:
    def write() -> None:
        world.put(world.a, SALE)
        world.put_blob(world.a, FILE)
        world.increment(world.a, COUNTER)
        world.add(world.a, SET)

    hub_faults.lack_grant(world, world.a, second, write)
    require(len(world.refused(world.a)) == 4, "only copy: a write is neither uploaded nor refused")


@script()
def refused_writes_are_whole(world: World, hub: Host) -> None:
    world.put(world.a, OTHER)
    world.increment(world.a, COUNTER)
    world.until(world.is_calm, 2, "converges: nothing is uploaded")
    world.disconnect(world.a)
    value = world.put(world.a, SALE, LONG_MS)
    world.delete(world.a, OTHER)
    world.increment(world.a, COUNTER)
    world.increment(world.a, COUNTER)
    take_grant(world, hub)
    expected = {SALE: value, OTHER: DELETED, COUNTER: b"(incremented by 2)"}
    require(shown(world, world.a) == expected, f"only copy: the leaf shows {shown(world, world.a)}")
    world.restart(world.a)
    return_grant(world, hub)
    entry = hub.node.queries.root_store.get(*SALE, world.instant(hub))
    require(entry is not None and entry.has_expiry, "only copy: a value or its TTL has not arrived")


@script()
def refused_write_is_given_up(world: World, hub: Host) -> None:
    world.disconnect(world.a)
    world.put(world.a, SALE)
    take_grant(world, hub)
    world.give_up(world.a, SALE)
    return_grant(world, hub)
    require(not world.read(hub, SALE), "only copy: a write that was given up has arrived")


@script()
def refused_write_precedes_a_purged_delete(world: World, hub: Host) -> None:
    world.disconnect(world.a)
    value = world.put(world.a, SALE)
    take_grant(world, hub)
    world.put(hub, SALE)
    purge(world, hub, SALE)
    return_grant(world, hub)
    require(not world.read(hub, SALE), "once: a refused write has undone a delete")
    require(shown(world, world.a) == {SALE: value}, "only copy: an old refused write is gone")


@script()
def restored_hub_has_lost_its_changes(world: World, hub: Host) -> None:
    """The hub has given one sale a TTL, overwritten another, and created the counter."""
    backup = hub_faults.back_up(world, hub)
    world.put(world.a, SALE)
    world.put(world.a, OTHER)
    world.increment(hub, COUNTER)
    world.advance(0.3)
    world.touch(hub, SALE)
    world.put(hub, OTHER)
    world.increment(world.a, COUNTER)
    world.advance(0.3)
    hub_faults.restore(world, backup)


@script()
def restored_hub_lacks_a_grant(world: World, hub: Host) -> None:
    world.set_grants("a", {b"prices/": Level.READ})
    backup = hub_faults.back_up(world, hub)
    return_grant(world, hub)
    world.put(world.a, SALE)
    world.put(hub, OTHER)
    world.advance(0.3)
    hub_faults.restore(world, backup)


@script()
def restored_leaf_has_a_refused_write(world: World, hub: Host) -> None:
    """The receipt has passed the write, which the lost disk had set aside."""
    world.disconnect(world.a)
    world.put(world.a, SALE)
    world.advance(0.1)
    disk = world.a.disk.copy()
    take_grant(world, hub)
    world.put(world.a, SHARED)
    world.advance(0.3)
    world.restart(world.a, disk)


@script()
def only_hub_is_damaged(world: World, hub: Host) -> None:
    world.put(world.b, SHARED)
    world.until(world.is_calm, 2, "converges: nothing is uploaded")
    world.advance(0.2)
    hub_faults.damage(world, world.a, hub, SHARED)


# A write counts once


@script()
def new_cluster(world: World, hub: Host) -> None:
    for key in (SALE, OTHER, THIRD):
        world.put(world.a, key)
    world.increment(world.a, COUNTER)
    world.advance(0.3)
    backup = hub_faults.contents(world, hub)
    world.increment(world.a, COUNTER)
    world.advance(0.3)
    world.disconnect(world.a)
    value = world.put(world.a, SALE)
    world.delete(world.a, OTHER)
    hub_faults.change_cluster(world, backup)
    expected = {SALE: value, OTHER: DELETED, COUNTER: b"2"}
    require(shown(world, world.a) == expected, f"moved: the leaf shows {shown(world, world.a)}")
    world.increment(world.a, COUNTER)


@script()
def new_user(world: World, hub: Host) -> None:
    """The new user has no receipt, and the delete of an uploaded write was purged."""
    world.put(world.a, SALE)
    world.advance(0.3)
    world.disconnect(world.a)
    purge(world, hub, SALE)
    world.put(world.a, SHARED)
    hub_faults.change_user(world, world.a)


# One key's trouble


@script(members=2)
def member_lacks_a_version(world: World, first: Host, second: Host) -> None:
    hub_faults.lack_version(world, world.a, FILE, first, second)


@script()
def member_lacks_room_for_a_blob(world: World, hub: Host) -> None:
    hub_faults.lack_room(world, world.a, SALE, OTHER)


@script()
def leaf_restarts_while_a_key_waits(world: World, hub: Host) -> None:
    """The receipt has passed the first dot of the waiting row."""
    world.stuck_blobs.add(blob := world.new_blob())
    world.put(world.a, SALE, value=blob.packed)
    for _ in range(2):
        hub_faults.require_passage(world, world.a, SALE)
        world.advance(1.5)
        (listed,) = (it for it in hub.node.queries.known_leaves(world.instant(hub)) if it.user == "a")
        require(not listed.is_current, "passes: a leaf with a waiting key is listed as current")
        world.restart(world.a)
        hub_faults.serve_from(world, world.a, hub)


def strand_writes(world: World, first: Host, second: Host) -> None:
    """Restore a member whose peer has missed one write, but has those after it."""
    for leaf in world.leaves:
        world.disconnect(leaf)
    backup, heal = hub_faults.back_up(world, first), world.cut_off(second)
    world.put(first, OTHER)
    replica = first.node.components.replica
    origin, gap = replica.origin, replica.versions.next_seq - 1
    for key in (SALE, FILE):
        world.put(first, key)
    world.add(first, SET)
    world.advance(0.1)
    turn = second.node.begin(world.instant(second))
    second.node.components.replica.merge(turn, origin, list(first.disk.by_origin(origin, gap)))
    for effect in second.node.finish(turn):
        world._perform(second, effect)
    hub_faults.restore(world, backup)
    heal()


@script(members=2)
def restore_strands_writes(world: World, first: Host, second: Host) -> None:
    """The plain key is rewritten. The version row stays beyond the gap until its key is deleted."""
    world.put(first, THIRD)
    purge(world, first, THIRD)
    strand_writes(world, first, second)
    world.finish()
    require(bool(world.read(world.a, FILE)), "last write: a stranded version does not reach a leaf")
    require(all(map(_holds_stranded_version, world.members)), "no entry is stranded")
    world.delete(first, FILE)
    world.until(
        lambda: not any(map(_holds_stranded_version, world.members)), 20, "converges: a deleted version stays"
    )


@script(members=2)
def stranded_writes_are_purged(world: World, first: Host, second: Host) -> None:
    """No head covers the leaf's copies, but the members have not lost them, so the leaf must not return them.

    The name of the keyspace `data` is among the lost writes.
    """
    strand_writes(world, first, second)
    world.advance(15)
    hub_faults.serve_from(world, world.a, second)
    require(
        all(world.read(world.a, key) for key in (SALE, FILE, SET)), "converges: a stranded key is missing"
    )
    world.disconnect(world.a)
    for key in (SALE, FILE, SET):
        hub_faults.delete_and_purge(world, second, key)


def _holds_stranded_version(member: Host) -> bool:
    head_of = member.node.components.replica.versions.staged_head
    rows = (it for it in member.disk.entries.values() if it.keyspace == SIBLINGS_KEYSPACE)
    return any(it.seq > head_of(it.origin) for it in rows)
