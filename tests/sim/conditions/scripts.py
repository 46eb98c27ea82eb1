"""One schedule for each rule. `script` judges the history when it has ended."""

import shutil
from contextlib import contextmanager
from functools import partial

import msgspec
import trio
from pytest import MonkeyPatch

from peernode.daemon import serve
from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.placement.assignments import Assignments
from peernode.protocol.inputs import ExpireCollection, Put, SetExpiry, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_ID
from peernode.protocol.replica.replica import Replica
from peernode.protocol.versions import PROTOCOL_MIN
from peernode.store.committer import CommitFailed, CommitGroup

from ..daemon.network import HOST
from ..mutation import noop, wrap
from .cluster import script


async def until_deciding(cluster, host):
    await cluster.simulation.until(
        lambda: cluster.conditions(host).decides_alone, f"C4: {host.name} to decide"
    )


async def race(cluster, key, *hosts):
    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(cluster.swap, host, key)


@contextmanager
def missing_writes(host):
    """Make a host ignore gossiped writes and start no sync, while its other messages flow."""
    components = host.runtime.core.components
    with MonkeyPatch.context() as patch:
        patch.setattr(components.replica, "merge_batch", lambda *_: False)
        patch.setattr(components.sync_receiver._scheduler, "start_next", noop)
        yield


async def lose_decider_of_a_pair(cluster, decider, other, last_requests):
    """Let the decider make its last decisions alone, and then give it up. It returns when the script has ended."""
    await cluster.simulation.until(lambda: decider.digest == other.digest, "the writes so far")
    cluster.isolate(decider)
    await last_requests()
    await decider.kill()
    await trio.sleep(6)
    await cluster.forget(other, decider)
    await until_deciding(cluster, other)


async def bring_back(cluster, host):
    cluster.network.heal()
    await host.start()
    cluster.hosts.append(host)
    await cluster.simulation.until(lambda: len({it.digest for it in cluster.hosts}) == 1, "the late writes")


def start_as_1_0(cluster, *names):
    """Let the hosts with these names speak only the protocol of 1.0, until they are removed from the returned set."""
    old = set(names)

    def config_of(original, setup):
        config = original(setup)
        return msgspec.structs.replace(config, protocol_max=PROTOCOL_MIN) if setup.name in old else config

    wrap(cluster.patch, serve, "config_of", config_of)
    return old


@script
async def decider_is_cut_off_as_it_decides(cluster):
    decider, backup, _ = await cluster.start(3)
    await cluster.take(decider, "warm")
    cluster.isolate(decider)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.swap, decider, "k")
        await until_deciding(cluster, backup)
        await cluster.take(backup, "k")


@script
async def replaced_decider_gets_a_request(cluster):
    decider, backup, _ = await cluster.start(3)
    cluster.isolate(decider)
    await until_deciding(cluster, backup)
    await cluster.take(backup, "k")
    await cluster.swap(decider, "k")


@script
async def forgotten_decider_has_overwritten_a_future_entry(cluster):
    """A fast clock has written the key, so that both deciders stamp their writes just above that entry."""
    decider, other = await cluster.start(2)
    tomorrow = other.runtime.core.components.clock.last + (86_400_000 << COUNTER_BITS)
    with MonkeyPatch.context() as patch:
        wrap(patch, Replica, "timestamp_for", lambda original, *arguments: original(*arguments[:4], tomorrow))
        await other.ask(lambda ref: Put(ref, "default", b"future", b"0", None))

    async def overwrite(host, *values):
        for value in values:
            version = (await cluster.call(host, "kv.get", key=b"future"))["version"]
            await cluster.call(host, "kv.put", key=b"future", value=value, if_version=version)

    await lose_decider_of_a_pair(cluster, decider, other, partial(overwrite, decider, b"late", b"later"))
    await overwrite(other, b"1")
    await bring_back(cluster, decider)
    item = await cluster.call(other, "kv.get", key=b"future")
    assert item["value"] == b"1", "C1: a late write has undone a decision"


@script
async def decider_fails_before_its_backup_is_in_sync(cluster):
    decider, _ = await cluster.start(2)
    decider.sync_s, views = 0.3, cluster.conditions(decider).views
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.join)
        await cluster.simulation.until(lambda: views.is_replacing, "the appointment")
        await trio.sleep(0.05)
        nursery.start_soon(cluster.take, decider, "k")
        await cluster.simulation.until(lambda: views.current.backup, "the view")
        await trio.sleep(0.05)
        cluster.isolate(decider)
    await trio.sleep(3)
    await cluster.swap(cluster.host_of(views.current.backup), "k")


@script
async def both_sides_claim_the_view(cluster):
    decider, backup, _ = await cluster.start(3)
    decider.sync_s = 0.3
    cluster.network.cut(decider.ip, backup.ip)
    await cluster.simulation.until(
        lambda: cluster.conditions(decider).views.is_replacing, "the arbiter's consent"
    )
    cluster.isolate(decider)
    await trio.sleep(3)
    await cluster.take(decider, "k")
    await cluster.swap(backup, "k")


@script
async def decider_returns_after_its_handover(cluster):
    first, second = await cluster.start(2)
    await first.stop()
    await cluster.take(second, "k")
    cluster.isolate(first)
    first.launch()
    await trio.sleep(8)
    await cluster.swap(first, "k")


@script
async def pair_is_partitioned_for_long(cluster):
    decider, other = await cluster.start(2)
    cluster.isolate(decider)
    await trio.sleep(15)
    await cluster.take(decider, "k")
    assert await cluster.swap(other, "k") is None, "C1: both sides decide"
    assert decider.name in cluster.refusal.message, "C4: the refusal does not name the decider"


@script
async def rolling_restart(cluster):
    """No request fails, in a pair and then with three members."""

    async def keep_taking(host):
        while True:
            await cluster.take(host, f"k{trio.current_time():.3f}")
            await trio.sleep(0.01)

    await cluster.join()
    for _ in range(2):
        await cluster.join()
        for host in await cluster.settle():
            async with trio.open_nursery() as clients:
                for other in cluster.hosts:
                    if other is not host:
                        clients.start_soon(keep_taking, other)
                await trio.sleep(0.05)
                await host.stop()
                await trio.sleep(0.1)
                await host.start()
                await trio.sleep(0.1)
                clients.cancel_scope.cancel()


@script
async def member_of_1_0_joins(cluster):
    decider, other = await cluster.start(2)
    old = start_as_1_0(cluster, "n2")
    joiner = await cluster.join()
    await trio.sleep(1)
    await race(cluster, "k", decider, other)
    await joiner.stop()
    old.clear()


@script
async def cluster_of_1_0_is_upgraded(cluster):
    """The first view needs no request, so it exists before one of three fails."""
    old = start_as_1_0(cluster, "n0", "n1", "n2")
    for _ in range(3):
        await cluster.join()
    for host in cluster.hosts:
        await cluster.take(host, f"before {host.name}")
        await host.stop()
        old.remove(host.name)
        await host.start()
    await trio.sleep(2)
    await cluster.hosts[0].kill()
    await trio.sleep(1)
    await cluster.take(cluster.hosts[1], "k")
    await race(cluster, "raced", *cluster.hosts[1:])


@script
async def decider_is_restored_from_a_copy(cluster):
    decider, other = await cluster.start(2)
    copy = shutil.copytree(decider.directory, decider.directory.with_name("copy"))
    await cluster.take(other, "k")
    await decider.kill()
    shutil.rmtree(decider.directory)
    copy.rename(decider.directory)
    cluster.isolate(decider)
    decider.launch()
    await trio.sleep(12)
    await cluster.swap(decider, "k")


@script
async def peer_still_hears_the_forgotten_decider(cluster):
    """Only one member sees the crash at once, and the decider is forgotten there. An election needs both to know."""
    decider, other, late = await cluster.start(3)
    node, roster = decider.runtime.node.node_id, late.runtime.core.components.roster
    cluster.network.cut(decider.ip, late.ip)
    await decider.kill()
    await cluster.forget(other, decider)
    await cluster.simulation.until(
        lambda: not roster.expects(node), "C4: every member to give the decider up"
    )


@script
async def lost_decider_is_forgotten(cluster):
    decider, other = await cluster.start(2)
    await cluster.take(other, "k")
    await decider.kill()
    assert await cluster.swap(other, "k") is None
    await cluster.forget(other, decider)
    await trio.sleep(1)
    await cluster.take(other, "k")


@script
async def late_write_meets_a_counter_and_a_renewal(cluster):
    """Both would rank at what they replace, which is older than what the forgotten decider has written last."""
    decider, other = await cluster.start(2)
    lease = await cluster.call(decider, "kv.put", key=b"lease", value=b"held", if_absent=True)

    async def last_requests():
        await cluster.call(decider, "kv.put", key=b"orders", value=b"x", if_absent=True)
        await cluster.call(decider, "kv.delete", key=b"lease", if_version=lease["version"])

    await lose_decider_of_a_pair(cluster, decider, other, last_requests)
    await cluster.next_number(other)
    await other.ask(lambda ref: SetExpiry(ref, "default", b"lease", 1 << 50, cluster.conditions(other).floor))
    await bring_back(cluster, decider)
    items = (await cluster.call(other, "kv.mget", keys=[b"orders", b"lease"]))["items"]
    assert [item.get("value") for item in items] == [b"1", b"held"], "C1: a late write has undone a decision"


@script
async def late_write_meets_the_renewal_of_a_hash(cluster):
    """The forgotten decider has rewritten a field with a short TTL, for the field and for its key."""
    decider, other = await cluster.start(2)

    def write(expires_ms, **options):
        changes = ((b"owner", b"x", expires_ms),)
        return lambda ref: WriteMembers(ref, "default", b"lock", CollectionKind.HASH, changes, **options)

    await decider.ask(write(0))
    await lose_decider_of_a_pair(
        cluster, decider, other, partial(decider.ask, write(1 << 49, deadline_ms=1 << 49))
    )
    floor = cluster.conditions(other).floor
    await other.ask(lambda ref: ExpireCollection(ref, "default", b"lock", 1 << 50, floor))
    await other.ask(write(1 << 50, is_refresh=True, view_floor=floor))
    await bring_back(cluster, decider)
    collections, key = other.runtime.node.root_store.collections, (DEFAULT_ID, b"lock")
    expiries = collections.state(key, 0).deadline_ms, collections.member(key, b"owner", 0).expires_ms
    assert expiries == (1 << 50, 1 << 50), "C1: a late write has undone a decision"


@script
async def disks_fill_up(cluster):
    """Whichever role the member with the full disk has, the others go on, and it refuses without an effect."""
    hosts, full = await cluster.start(3), set()

    def commit(original, group, pipeline):
        return CommitFailed("disk full") if HOST.get() in full else original(group, pipeline)

    wrap(cluster.patch, CommitGroup, "commit", commit)
    for role in range(3):
        host = hosts[role]
        full.add(host.ip)
        await race(cluster, f"raced {role}", *hosts)
        await trio.sleep(5)
        assert await cluster.swap(host, f"k{role}") is None, "C3: a node has answered what it cannot show"
        assert cluster.refusal.code != "unknown_outcome", "C4: a full disk is not refused at once"
        assert await cluster.swap(hosts[role - 1], f"k{role}"), "C4: a full disk stops the other members"
        full.clear()
        await trio.sleep(10)
        hosts = await cluster.settle()


@script
async def decider_lacks_a_plain_write(cluster):
    """The write is lost with a link, and the condition on it is the first message on the next one."""
    decider, other = await cluster.start(2)
    cluster.isolate(decider)
    await cluster.simulation.until(lambda: not other.runtime.links.by_id, "the link to close")
    plain = await cluster.call(other, "kv.put", key=b"own", value=b"1")
    await cluster.call(decider, "kv.put", key=b"theirs", value=b"1")
    cluster.network.latency_s = (0.05, 0.05)
    cluster.network.heal()
    while isinstance(
        outcome := await cluster.call(other, "kv.delete", key=b"own", if_version=plain["version"]),
        RequestError,
    ):
        assert outcome.code == "unavailable", "C3: a condition has missed a plain write of its node"
        await trio.sleep(0.005)
    assert await cluster.read(other, "own") == (None, None), "C3: a read has missed a decision"


@script
async def response_overtakes_its_write(cluster):
    _, other = await cluster.start(2)
    with missing_writes(other):
        if await cluster.swap(other, "k"):
            assert await cluster.read(other, "k") != (None, None), "C3: a read has missed a decision"


@script
async def successor_lacks_the_last_decision(cluster):
    """The decider decides once more while its first probe is on its way."""
    first, second = await cluster.start(2)
    cluster.network.latency_s = (0.05, 0.05)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.stop)
        await cluster.simulation.until(lambda: cluster.conditions(first)._appointments.is_busy, "the probe")
        with missing_writes(second):
            await cluster.take(first, "k")
            await trio.sleep(0.3)
            nursery.start_soon(cluster.swap, second, "k")
            await trio.sleep(0.5)


@script
async def favourite_lacks_a_decision(cluster):
    """The decider and its backup are lost, and only one of the two survivors has their last decision."""
    decider, backup, *others = await cluster.start(4)
    favourite, holder = sorted(others, key=lambda host: host.runtime.node.node_id)
    with missing_writes(favourite):
        await cluster.take(holder, "k")
        for host in (decider, backup):
            await host.kill()
        await trio.sleep(6)  # a node that still has reports of a member ignores that another one forgets it
        for host in (decider, backup):
            await cluster.forget(holder, host)
        await trio.sleep(1)
        await cluster.swap(favourite, "k")


async def one_shard(cluster):
    """Make the clients use a shard with a replica on each of three members. Return those with the first one first."""
    hosts = await cluster.start(3)
    created = await cluster.call(hosts[0], "keyspace.create", name="wide", shards=1, replicas=3)
    assert not isinstance(created, RequestError), created
    await trio.sleep(2)
    cluster.keyspace, shards = "wide", hosts[0].runtime.node.shards
    order = shards.map.assigned((shards.find("wide").id, 0))
    return sorted(hosts, key=lambda host: order.index(host.runtime.node.node_id))


@script
async def first_replica_of_a_shard_is_cut_off(cluster):
    first, second, _ = await one_shard(cluster)
    await race(cluster, "raced", *cluster.hosts)
    cluster.isolate(first)
    await trio.sleep(8)
    await cluster.take(first, "k")
    assert await cluster.swap(second, "k") is None, "C1: both sides decide"
    assert first.name in cluster.refusal.message, "C4: the refusal does not name the first replica"
    cause, _ = cluster.conditions(second).diagnose_shards(trio.current_time())["wide"]
    assert first.name in cause, "C4: the health check does not name the first replica"


@script
async def shard_is_reassigned_in_a_partition(cluster):
    first, second, third = await one_shard(cluster)
    cluster.isolate(first)
    await trio.sleep(8)
    root, nodes = (
        second.runtime.core.components,
        [host.runtime.node.node_id for host in (second, third, first)],
    )
    definition = second.runtime.node.shards.find("wide")
    Assignments(root, root.sharding.map).store(second.runtime.open_turn(), definition, [nodes])
    await second.put(b"flush", b"")
    await trio.sleep(2)
    await cluster.take(first, "k")
    await cluster.swap(second, "k")
