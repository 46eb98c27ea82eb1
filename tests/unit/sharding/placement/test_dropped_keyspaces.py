"""The replicas of a dropped keyspace keep moving, until the keyspace is purged."""

import pytest

from peernode.protocol.features.sharding.placement import assignments
from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE
from peernode.protocol.inputs import CreateKeyspace, DropKeyspace
from peernode.protocol.keyspaces.definitions import id_text
from peernode.protocol.outcomes import Done, Written

from .cluster import PlacedCluster


def drop(cluster, **options):
    definition = cluster.definition
    return cluster.request(
        cluster.first, lambda ref: DropKeyspace(ref, definition.name, definition.id, **options)
    )


def has_key(rig):
    return any(key == b"k" for shard in rig.disk.shards.values() for _, key in shard.entries)


@pytest.mark.parametrize("replicas", [1, 3])
def test_the_keys_of_a_dropped_keyspace_outlast_their_member(replicas):
    """Even after a restart, the member leaves only when another one has the keys. No client is served meanwhile."""
    cluster = PlacedCluster("a")
    cluster.create(replicas=replicas)
    cluster.put(b"k")
    drop(cluster)
    cluster.advance(1)
    assert cluster.put(b"k") is NOT_HERE
    cluster.add("a", cluster.kill("a").disk)
    cluster.advance(3)
    assert "--purge" in cluster.leave("a")[0].hint

    b = cluster.add("b")
    cluster.advance(1)
    outcomes = cluster.leave("a")
    cluster.until(lambda: outcomes == [Done(), Done()])
    cluster.stop("a")
    cluster.create(replicas=replicas)
    cluster.until(lambda: isinstance(cluster.put(b"other"), Written))
    assert has_key(b)


def test_a_purge_frees_the_capacity_of_a_dropped_keyspace(monkeypatch):
    """The errors show the command with the id, which no listing has after the drop."""
    monkeypatch.setattr(assignments, "LOCAL_REPLICAS_MAX", 3)
    cluster = PlacedCluster("a")
    command = f"keyspace drop big --id {id_text(cluster.create(shards=2).definition.id)} --purge"
    drop(cluster)
    assert command in cluster.create("second", shards=2).hint
    assert command in cluster.first.node.queries.root_store.resolve_locally("big").hint

    drop(cluster, purge=True)
    cluster.until(lambda: not cluster.first.disk.replicas())
    assert "keys back" not in cluster.first.node.queries.root_store.resolve_locally("big").hint
    assert cluster.create("second", shards=2).is_new


def test_a_member_that_missed_a_purge_brings_no_key_back():
    """This holds although it has since written the old definition again, and the name is in use again."""
    cluster = PlacedCluster("ab")
    old = cluster.create(replicas=2).definition
    cluster.put(b"k")
    cluster.until(lambda: has_key(cluster.rigs["b"]))
    b = cluster.kill("b")
    drop(cluster, purge=True)
    new = cluster.create(replicas=2).definition
    assert new.id != old.id and not cluster.create(replicas=2).is_new

    a = cluster.kill("a")
    b, cluster.definition = cluster.add("b", b.disk), old
    cluster.advance(3)
    drop(cluster)
    assert cluster.create(replicas=2).definition == old

    a, cluster.definition = cluster.add("a", a.disk), new
    cluster.until(lambda: cluster.ready() == "ab" and not (has_key(a) or has_key(b)))
    assert a.node.queries.shards.find("big") == b.node.queries.shards.find("big") == new


def test_only_a_sharded_keyspace_can_be_purged():
    """Another keyspace is not dropped either, because its keys would remain."""
    cluster = PlacedCluster("a")
    cluster.definition = cluster.request(
        cluster.first, lambda ref: CreateKeyspace(ref, "plain", "fww")
    ).definition
    assert drop(cluster, purge=True).code == "invalid"
    assert cluster.first.node.queries.root_store.resolve_locally("plain") == cluster.definition
