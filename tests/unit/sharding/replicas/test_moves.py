"""Shard replicas follow an assignment that the test writes by hand."""

import msgspec

from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE
from peernode.protocol.inputs import Put, ShardInput
from peernode.protocol.keyspaces.definitions import define_sharded, encode
from peernode.protocol.keyspaces.placement import HASH_SLOTS, Placement, hash_slot
from peernode.protocol.keyspaces.shard_directory import (
    ASSIGNMENT_PREFIX,
    FOUNDERS_PREFIX,
    Assignment,
    Founders,
    directory_key,
)
from peernode.protocol.outcomes import Written

from ....sim.churn.simulation import ChurnCluster
from .system_rows import write_system_rows

BIG = define_sharded("big", Placement(shards=1, replicas=2))
SHARD = (BIG.id, 0)


def assign(cluster, *rigs, is_new=False):
    assignment = Assignment.of([[rig.keys.node_id for rig in rigs]])
    rows = {directory_key(ASSIGNMENT_PREFIX, BIG.id): msgspec.msgpack.encode(assignment)}
    if is_new:
        founders = Founders(assignment, list(map(rigs[0].node.queries.store_id_of, assignment.members)))
        rows |= {
            BIG.key: encode(BIG),
            directory_key(FOUNDERS_PREFIX, BIG.id): msgspec.msgpack.encode(founders),
        }
    write_system_rows(cluster, rigs[0], rows)


def test_a_shard_moves_to_other_members_with_its_keys():
    """The new replicas hold the key, the preferred one becomes the primary, and the old disks keep nothing."""
    cluster = ChurnCluster()
    a, b, c, d = rigs = [cluster.start(name) for name in "abcd"]
    cluster.advance(3)
    assign(cluster, a, b, is_new=True)
    cluster.until(lambda: len(c.node.queries.shards.map.servers(SHARD)) == 2)

    def put(rig):
        return cluster.request(rig, lambda ref: ShardInput(SHARD, Put(ref, "big", b"k", b"v", acks=1)))

    assert isinstance(put(a), Written)
    assert put(c) is NOT_HERE

    assign(cluster, d, c)
    cluster.until(lambda: not (a.disk.replicas() or b.disk.replicas()))
    values = [[shard.get(BIG.id, b"k").value for shard in rig.disk.shards.values()] for rig in rigs]
    assert values == [[], [], [b"v"], [b"v"]]
    assert [rig.node.queries.shards.ready(SHARD).role.is_acting for rig in (c, d)] == [False, True]
    assert cluster.close_reasons == []


def test_hash_slots_are_those_of_redis_cluster():
    """Only a non-empty tag between the first brace and the next closing one is hashed."""
    assert hash_slot(b"123456789") == 0x31C3
    assert hash_slot(b"{foo}{bar}") == hash_slot(b"foo") == 12182
    assert hash_slot(b"a{{foo}}") == hash_slot(b"{foo")
    assert hash_slot(b"a{}{foo}") != hash_slot(b"foo")


def test_slot_ranges_match_the_shards_of_keys():
    """This also holds if the number of shards does not divide the number of slots."""
    placement = Placement(shards=7)
    owners = [shard for shard in range(7) for _ in placement.slots_of(shard)]
    assert owners == [slot * 7 // HASH_SLOTS for slot in range(HASH_SLOTS)]
