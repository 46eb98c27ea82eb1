"""Creating and dropping sharded keyspaces."""

import pytest

from peernode.client.calls.requests import TIMEOUT_S
from peernode.protocol.features.sharding.placement import assignments
from peernode.protocol.features.sharding.placement.tag_rules import format_rules, parse_rules
from peernode.protocol.features.sharding.replicas.pull_scheduler import PullScheduler
from peernode.protocol.inputs import CreateKeyspace, DropKeyspace, Put, ShardInput
from peernode.protocol.keyspaces.definitions import id_text
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.kv.writes import REPLICATION_TIMEOUT_S

from .cluster import PlacedCluster


def test_impossible_keyspaces_are_refused(monkeypatch):
    """The causes are the policy, the name, existing keys, the tags and the capacity."""
    monkeypatch.setattr(assignments, "LOCAL_REPLICAS_MAX", 3)
    cluster = PlacedCluster("a")
    cluster.request(cluster.first, lambda ref: Put(ref, "used", b"k", b"v"))
    assert cluster.create(policy="fww").code == cluster.create("locks").code == "invalid"
    assert cluster.create("used").code == "exists"
    assert "zone=eu" in cluster.create(on=(("zone", ("eu",)),)).message
    assert cluster.create(shards=2).is_new
    assert cluster.create("second", shards=2).code == "overloaded"


def test_concurrent_requests_create_one_keyspace():
    """An equal request finds the keyspace, and a different one is refused."""
    cluster, outcomes = PlacedCluster("a"), [[], [], []]
    for outcome, shards in zip(outcomes, (2, 2, 3), strict=True):
        cluster.handle(
            cluster.first, CreateKeyspace(outcome.append, "big", "lww", placement=Placement(shards))
        )
    cluster.until(lambda: all(outcomes))
    (first,), (equal,), (different,) = outcomes
    assert (first.is_new, equal.is_new, different.code) == (True, False, "exists")


def test_a_dropped_name_is_refused_until_it_is_created_again():
    """This holds after a restart and on a new member, which later copies the old keys instead of starting empty."""
    cluster = PlacedCluster("a")
    keyspace = cluster.create(replicas=2).definition.id
    cluster.request(cluster.first, lambda ref: ShardInput((keyspace, 0), Put(ref, "big", b"k", b"v")))
    cluster.request(cluster.first, lambda ref: DropKeyspace(ref, "big", keyspace))
    a, b = cluster.add("a", cluster.kill("a").disk), cluster.add("b")
    cluster.advance(3)
    for rig in (a, b):
        assert "was dropped" in cluster.request(rig, lambda ref: Put(ref, "big", b"k", b"v")).message
        assert "was dropped" in rig.node.queries.root_store.resolve_locally("big").message
        assert (
            "cannot be read by id" in rig.node.queries.root_store.resolve_locally(id_text(keyspace)).message
        )

    cluster.create(replicas=2)
    assert cluster.ready() == "ab"
    assert b.node.queries.shards.map.directory.founders[keyspace].assignment.members == [a.keys.node_id]
    assert [shard.get(keyspace, b"k").value for shard in b.disk.shards.values()] == [b"v"]


@pytest.mark.parametrize(
    "texts",
    [["zone=b,a", "disk=ssd"], [" zone = a, b,disk=ssd"], ["disk=ssd", "zone=a,zone=b", "zone=a,b,c"]],
)
def test_equivalent_tag_rules_are_equal(texts):
    """Otherwise they would define different keyspaces."""
    assert format_rules(parse_rules(texts)) == ["disk=ssd", "zone=a,b"]


@pytest.mark.parametrize(
    "text", ["", "eu", "zone=", "=eu", "zone=a,", "zone!=us", "zone==eu", "zone=a;zone=b"]
)
def test_malformed_and_contradictory_tag_rules_are_refused(text):
    """A rule is never ignored, because that would let the data spread to other members."""
    assert parse_rules(text.split(";")).code == "invalid"


def test_slow_replicas_do_not_make_the_client_time_out(monkeypatch):
    """With many shards, the first sync sessions can take longer than a client waits by default."""
    monkeypatch.setattr(PullScheduler, "has_capacity", lambda *_: False)
    cluster = PlacedCluster("ab")
    client_deadline_s = cluster.now_s + TIMEOUT_S
    assert cluster.create().is_new
    assert cluster.now_s + REPLICATION_TIMEOUT_S < client_deadline_s
