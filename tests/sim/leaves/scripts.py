"""Scripted schedules. Both leaves begin connected to the first member, and `finish` checks the invariants."""

from collections.abc import Callable
from functools import wraps

from peernode.protocol.access.rights import Level
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE, LeafPayloadReceived
from peernode.protocol.features.leaves.messages import Open, Push, Row, Upload, encode
from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.kv.write_validation import DISK_BACKLOGGED

from ..cluster.checks import require
from ..cluster.hosts import Host
from .fleet import GC_AGE_S, usual_grants
from .history import Key
from .world import FORBIDDEN, World

DATA = define("data").id
SALE, OTHER, THIRD = (("data", b"a/%d" % number) for number in (1, 2, 3))
PRICE, SHARED = ("data", b"prices/1"), ("data", b"shared/1")
SCRIPTS: list[Callable[[], None]] = []


def script(members: int = 1) -> Callable[[Callable[..., None]], Callable[[], None]]:
    """Declare a schedule, which is called with the world and its members."""

    def declare(schedule: Callable[..., None]) -> Callable[[], None]:
        @wraps(schedule)
        def play() -> None:
            world = World(members=members)
            schedule(world, *world.members)
            world.finish()

        SCRIPTS.append(play)
        return play

    return declare


def upload_unanswered(world: World, member: Host) -> None:
    """Let `a` upload one push, and lose the link before any answer."""
    world.advance(0.1)
    link = world.connect(world.a, member)
    world.step_until(lambda: world.a.node.components.uplink.member is not None)
    link.holds_down = True
    world.advance(0.3)
    world.disconnect(world.a)


def purge(world: World, member: Host, key: Key) -> None:
    """Delete a key, and wait until all running members have purged its tombstone."""
    world.advance(0.3)
    world.delete(member, key)
    running = [it for it in world.members if it.node is not None]
    world.advance(0.1)
    world.until(lambda: not any(it.disk.get(DATA, key[1]) for it in running), 70, "no tombstone is purged")


def cut(world: World, member: Host) -> None:
    world.cut_off(member)


def deliver_only_receipts(world: World, source: Host, target: Host) -> None:
    """Let a member get another's receipts, but not the commits before them, as gossip with a gap does."""
    turn = target.node.begin(world.instant(target))
    for entry in source.disk.scan(0, b"\0leaf-receipt", None):
        target.node.components.replica.merge(turn, entry.origin, [entry])
    for effect in target.node.finish(turn):
        world._perform(target, effect)
    world.advance(0.1)


def lose(world: World, member: Host) -> None:
    """End a member for good, with what only it has. The others learn that it will not return."""
    world.crash(member)
    world.members.remove(member)
    world.blocked.clear()
    world.boot = lambda host, boot=world.boot: host is member or boot(host)
    for write in world.writes_of(member):
        write.is_excused = True
    for other in world.members:
        other.node.components.cluster.has_left = lambda node: node == member.keys.node_id


def lie(world: World, member: Host, row: Row) -> None:
    link = world.connect(world.x, member)
    for request in (Open(1, [], (0, 0)), Push([Upload(1, 1, [row])], 1, 1, True)):
        world.handle(member, LeafPayloadReceived(link.id, encode(request)))
    world.advance(0.2)


@script()
def arbitrary_rows(world: World, hub: Host) -> None:
    lie(world, hub, Row(DATA, PRICE[1], hlc=world._true_ms - 100 << 16, value=FORBIDDEN))
    lie(world, hub, Row(DATA, b"x/1", hlc=world._true_ms + 5000 << 16, value=b"early"))


@script()
def writes_of_all_kinds(world: World, hub: Host) -> None:
    world.put(hub, ("data", b"b/1"))
    for host in (world.a, world.b, hub):
        world.increment(host, ("data", b"shared/c"))
        world.add(host, ("data", b"shared/s"))
        world.put(host, ("first", b"shared/1"))
        world.put(host, ("both", b"shared/1"))


@script()
def lost_grant(world: World, hub: Host) -> None:
    world.put(hub, PRICE)
    world.advance(0.2)
    world.set_grants("a", {b"a/": Level.WRITE})
    world.put(hub, PRICE)


@script()
def write_after_a_lost_grant(world: World, hub: Host) -> None:
    world.disconnect(world.a)
    value = world.put(world.a, SALE)
    world.set_grants("a", usual_grants("a") | {b"a/": Level.READ})
    world.connect(world.a, hub)
    world.advance(1)
    require(
        world.read(world.a, (REFUSED_KEYSPACE, b"data/a/1")) == {value}, "last write: a refusal is silent"
    )


@script()
def refresh_after_a_lost_grant(world: World, hub: Host) -> None:
    """The refused key must not read as absent until the member's row is back."""
    world.put(hub, SHARED)
    world.advance(0.2)
    world.disconnect(world.a)
    world.touch(world.a, SHARED)
    world.set_grants("a", usual_grants("a") | {b"shared/": Level.READ})
    world.connect(world.a, hub)
    world.advance(1)


@script()
def offline_write_is_older(world: World, hub: Host) -> None:
    world.disconnect(world.a)
    world.put(world.a, SHARED)
    world.advance(0.5)
    world.put(hub, SHARED)
    world.advance(0.1)


@script()
def unanswered_upload_is_purged(world: World, hub: Host) -> None:
    world.disconnect(world.a)
    world.put(world.a, SALE)
    upload_unanswered(world, hub)
    purge(world, hub, SALE)


def split_receipt(world: World, first: Host, second: Host) -> None:
    cut(world, second)
    world.put(world.a, OTHER)
    world.advance(0.3)
    world.put(world.a, THIRD)
    world.advance(0.3)
    deliver_only_receipts(world, first, second)


@script(members=2)
def receipt_ahead_of_its_rows(world: World, first: Host, second: Host) -> None:
    world.put(world.a, SALE)
    world.advance(0.3)
    world.disconnect(world.a)
    purge(world, first, SALE)
    cut(world, second)
    world.put(world.a, OTHER)
    upload_unanswered(world, first)
    deliver_only_receipts(world, first, second)
    world.connect(world.a, second)
    world.advance(1)


@script(members=2)
def receipt_outlives_its_rows(world: World, first: Host, second: Host) -> None:
    split_receipt(world, first, second)
    lose(world, first)


@script(members=2)
def two_members_write_receipts(world: World, first: Host, second: Host) -> None:
    world.disconnect(world.a)
    cut(world, second)
    world.put(world.a, OTHER)
    world.advance(0.1)
    late = world.connect(world.a, second)
    world.step_until(lambda: world.a.node.components.uplink.member is not None)
    late.holds_up = late.holds_down = True
    world.advance(0.1)
    world.uplinks.pop(world.a)
    world.put(world.a, SALE)
    upload_unanswered(world, first)
    late.is_abandoned = True
    world.release(late)
    world.advance(0.2)
    world.blocked.clear()
    world.advance(3)
    purge(world, first, SALE)


@script()
def restored_leaf(world: World, hub: Host) -> None:
    """The copy has no clock, so its lineage is below those that the original has used meanwhile."""
    world.put(world.a, THIRD)
    world.advance(0.3)
    disk = world.a.disk.copy()
    world.put(world.a, SALE)
    world.advance(0.3)
    world.a.skew_ms = 10_000_000
    world.restart(world.a)
    world.connect(world.a, hub)
    world.advance(0.3)
    world.put(world.a, SALE)
    world.advance(0.3)
    world.a.skew_ms = -world._true_ms
    world.restart(world.a, disk)
    world.put(world.a, OTHER)
    world.touch(world.a, OTHER)


@script()
def restored_hub(world: World, hub: Host) -> None:
    disk = hub.disk.copy()
    world.put(world.a, SALE)
    world.increment(world.a, ("data", b"a/c"))
    world.put(hub, PRICE)
    world.advance(0.5)
    for write in world.writes_of(hub):
        write.is_excused = True
    world.restart(hub, disk)


@script(members=2)
def member_is_behind(world: World, first: Host, second: Host) -> None:
    cut(world, second)
    world.put(first, PRICE)
    world.advance(0.3)
    world.connect(world.a, second)
    world.advance(1)


@script(members=2)
def member_has_missed_writes_of_all_kinds(world: World, first: Host, second: Host) -> None:
    for write in (world.put, world.delete):  # the second member gets only the first pass
        for keyspace in ("data", "first", "both"):
            write(first, (keyspace, b"prices/2"))
        world.put(first, ("both", b"prices/1"))
        world.increment(first, ("data", b"prices/c"))
        world.add(first, ("data", b"prices/s"))
        world.advance(0.3)
        cut(world, second)
    world.put(first, PRICE)
    world.put(first, SHARED)
    world.advance(0.3)
    world.connect(world.a, second)
    world.put(world.a, SALE)
    world.advance(1)
    for _ in range(100):  # also during the repeated rounds
        require(world.is_settled(world.a), "ahead: a leaf that lacks nothing does not count as current")
        require(not world.is_uploaded(world.a, PRICE), "ahead: a member is said to hold what it has missed")
        world.advance(0.02)


@script(members=2)
def only_a_leaf_has_the_write(world: World, first: Host, second: Host) -> None:
    world.put(second, PRICE)
    world.advance(0.3)
    cut(world, second)
    world.put(first, PRICE)
    world.advance(0.3)
    world.connect(world.a, second)
    world.advance(1)
    lose(world, first)


@script()
def delete_is_purged_meanwhile(world: World, hub: Host) -> None:
    world.put(hub, PRICE)
    world.advance(0.3)
    world.disconnect(world.a)
    purge(world, hub, PRICE)


@script()
def refresh_of_a_purged_value(world: World, hub: Host) -> None:
    world.put(hub, SHARED)
    world.advance(0.3)
    world.disconnect(world.a)
    world.touch(world.a, SHARED)
    purge(world, hub, SHARED)


@script()
def refresh_of_an_unsent_value(world: World, hub: Host) -> None:
    """The receipt passes the write, because the push ends before its refresh."""
    world.disconnect(world.a)
    world.put(world.a, SALE)
    for number in range(300):
        world.handle(world.a, Put(lambda _: None, "data", b"a/filler%d" % number, b""))
    world.advance(0.2)
    world.touch(world.a, SALE)


@script()
def loser_of_an_upload(world: World, hub: Host) -> None:
    """Only the response to the upload can tell the leaf that the refreshed value is gone."""
    world.put(hub, SHARED)
    world.advance(0.3)
    world.disconnect(world.a)
    purge(world, hub, SHARED)
    world.touch(world.a, SHARED)
    world.advance(0.1)
    hub.node.components.key_writer.check_available = lambda: DISK_BACKLOGGED
    world.connect(world.a, hub)
    world.advance(1)
    del hub.node.components.key_writer.check_available


@script(members=2)
def write_from_before_the_horizon(world: World, first: Host, second: Host) -> None:
    """The first member has purged a later delete, and the second has not."""
    world.disconnect(world.a)
    world.put(world.a, SHARED)
    world.advance(0.2)
    world.put(first, SHARED)
    world.advance(0.3)
    second.node.components.readiness.may_collect = lambda turn: False
    world.delete(first, SHARED)
    world.advance(GC_AGE_S + 2)
    world.connect(world.a, first)
    world.advance(1)


@script()
def offline_delete_gets_old(world: World, hub: Host) -> None:
    world.put(hub, SHARED)
    world.advance(0.3)
    world.disconnect(world.a)
    world.delete(world.a, SHARED)
    world.advance(10 * GC_AGE_S)


@script()
def clock_slightly_ahead(world: World, hub: Host) -> None:
    world.a.skew_ms = 3000
    world.restart(world.a)
    world.put(world.a, SALE)
    world.advance(0.1)


@script()
def clock_far_ahead(world: World, hub: Host) -> None:
    world.a.skew_ms = 3_600_000
    world.restart(world.a)
    world.put(world.a, SALE)
    world.add(world.a, ("data", b"a/s"))
    world.advance(0.1)


@script()
def addition_to_an_emptied_set(world: World, hub: Host) -> None:
    """Neither end may hide the addition under the tombstone of the header, before or after its upload."""
    key = "data", b"shared/s"
    world.add(hub, key)
    world.advance(0.3)
    link = world.uplinks[world.a]
    link.holds_up = True
    world.add(world.a, key)
    world.remove(hub, key)
    world.advance(0.3)
    require(world.read(world.a, key) == {b"m2"}, "last write: a leaf hides its own addition")
    world.release(link)
    world.advance(0.2)
    for host in (hub, *world.leaves):
        require(world.read(host, key) == {b"m2"}, f"last write: {host.name} hides an uploaded addition")


@script()
def expired_counter_is_replaced(world: World, hub: Host) -> None:
    """The increments stay expired when the key is deleted later, even if the hub has never seen the TTL."""
    follow_ups = {b"a/1w": [], b"a/2w": [world.increment], b"a/3w": [world.add, world.delete]}
    keys = {("data", key): writes for key, writes in follow_ups.items()}
    for key in keys:
        world.increment(hub, key)
    world.advance(0.3)
    world.disconnect(world.a)
    for key, writes in keys.items():
        world.touch(world.a, key, 100)
        world.advance(0.2)
        for write in (*writes, world.put, world.delete):
            write(world.a, key)
            world.advance(0.05)
    world.connect(world.a, hub)
    world.advance(5)
    require(not any(world.read(hub, key) for key in keys), "once: expired increments have returned")
