"""Routing between simulated nodes: order, failover, watermarks and flow control."""

import msgspec
import pytest

from peernode.protocol.features.sharding.forwarding.inputs import RequestServed, RouteRequest
from peernode.protocol.features.sharding.forwarding.messages import Forward
from peernode.protocol.inputs import Put, ShardInput
from peernode.protocol.keyspaces.shard_directory import ASSIGNMENT_PREFIX, Assignment, directory_key
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.limits import FORWARD_WINDOW_BYTES

from ...fixtures.node import payloads
from ..replicas.system_rows import write_system_rows
from .routing_cluster import RoutingCluster


@pytest.fixture
def cluster():
    return RoutingCluster()


def test_a_turn_shares_one_message(cluster):
    """All requests of a turn for one peer travel in one message."""
    effects = cluster.entry.handle(*[RouteRequest(None, cluster.shard, b"x", True)] * 100)
    assert len(payloads(effects, Forward)) == 1


def test_order_across_a_rejection(cluster):
    """A request that follows a rejected one waits for those in flight, and all reach the next replica in order."""
    cluster.route(b"1", True)
    cluster.route(b"2", True)
    cluster.handle(cluster.primary, RequestServed(cluster.started.pop()[1].ticket, None))
    cluster.route(b"3", True)
    assert cluster.serve(decline=True) == [(cluster.primary, b"1")]
    assert cluster.serve() == [(cluster.backup, body) for body in (b"1", b"2", b"3")]


def test_a_rejection_covers_requests_on_their_way(cluster):
    """A member does not execute a request that was sent before its rejection of an earlier one arrived."""
    cluster.route(b"1", True)
    on_its_way = cluster.entry.handle(RouteRequest(None, cluster.shard, b"2", True))
    cluster.serve(decline=True)
    cluster._perform(on_its_way)
    cluster._drain()
    assert cluster.serve() == [(cluster.backup, b"1"), (cluster.backup, b"2")]


@pytest.mark.parametrize("is_silent", [False, True])
def test_only_reads_are_sent_again(cluster, is_silent):
    """When a member's link breaks or falls silent, a read moves on and a write has an unknown outcome."""
    cluster.route(b"write", True)
    cluster.route(b"read")
    cluster.started.clear()
    if is_silent:
        cluster.muted = cluster.primary
    else:
        cluster.isolate(cluster.primary)
    cluster.until(lambda: cluster.started, within_s=4)
    assert cluster.serve() == [(cluster.backup, b"read")]
    assert (cluster.outcomes[0].code, cluster.outcomes[1].body) == ("unknown_outcome", b"read")


def test_a_stopping_member_answers_its_writes(cluster):
    """A member that is told to stop finishes the forwarded writes that it has started, and rejects later ones."""
    cluster.route(b"1", True)
    cluster.handle(cluster.primary, Leave(5, 5))
    cluster.route(b"2", True)
    assert not cluster.primary.node.components.membership.is_leaving
    assert cluster.serve() + cluster.serve() == [(cluster.primary, b"1"), (cluster.backup, b"2")]
    assert [it.body for it in cluster.outcomes] == [b"1", b"2"]


def test_no_replica(cluster):
    """Without a replica a write fails with their names, and is not delivered when one returns."""
    cluster.isolate(cluster.entry)
    cluster.route(b"write", True)
    cluster.until(lambda: cluster.outcomes, within_s=2.5)
    assert dict(cluster.outcomes[0].details)["replicas"] == sorted(
        [cluster.primary.name, cluster.backup.name]
    )
    cluster.link(cluster.entry, cluster.primary)
    cluster.advance(2)
    assert not cluster.started


@pytest.mark.parametrize("heals", [True, False])
def test_the_next_replica_waits_for_the_watermark(cluster, heals):
    """A replica serves a node only once it has what that node's clients saw. Otherwise another one is tried."""
    cluster.write_only_at_primary()
    cluster.route(b"1")
    cluster.serve()
    cluster.route(b"2")
    cluster.serve(decline=True)
    cluster.advance(0.5)
    assert not cluster.started
    if heals:
        cluster.link(cluster.primary, cluster.backup)
    cluster.until(lambda: cluster.started, within_s=3)
    assert cluster.serve() == [(cluster.backup if heals else cluster.primary, b"2")]


@pytest.mark.parametrize("client", ["direct", "routed", "forwarded"])
def test_a_watermark_outlives_its_replica(cluster, client):
    """A member's next replica must reach the watermark too, but lost writes do not block the shard forever."""
    first = cluster.primary
    via = cluster.entry if client == "forwarded" else first
    cluster.request(first, lambda ref: ShardInput(cluster.shard, Put(ref, "big", b"k", b"v")))
    if client == "direct":
        assert via.node.queries.direct_replica(cluster.shard)
    else:
        cluster.route(b"1", via=via)
        cluster.serve()
    assignment = Assignment.of([[cluster.backup.keys.node_id, cluster.add("d").keys.node_id]])
    cluster.advance(2)
    key = directory_key(ASSIGNMENT_PREFIX, cluster.definition.id)
    write_system_rows(cluster, first, {key: msgspec.msgpack.encode(assignment)})
    cluster.until(lambda: not first.disk.replicas())
    cluster.kill(cluster.backup.name)
    cluster.kill("d")
    cluster.advance(3)
    cluster.rebalance(force=True)
    cluster.advance(3)

    cluster.outcomes.clear()
    assert not via.node.queries.direct_replica(cluster.shard)
    cluster.route(b"2", via=via)
    cluster.until(lambda: cluster.outcomes or cluster.started, within_s=6)
    assert [it.code for it in cluster.outcomes] == ["unavailable"]
    cluster.route(b"3", via=via)
    assert cluster.serve() == [(via, b"3")]


def test_only_the_primary_serves_at_primary(cluster):
    """A node with a ready replica serves other requests itself, but forwards those for the primary."""
    direct = cluster.backup.node.queries.direct_replica
    assert direct(cluster.shard) and not direct(cluster.shard, at_primary=True)
    cluster.route(b"1", via=cluster.backup)
    cluster.route(b"2", via=cluster.backup, at_primary=True)
    assert cluster.serve() == [(cluster.backup, b"1"), (cluster.primary, b"2")]


def test_a_long_poll_delays_nothing(cluster):
    """Other requests change their replica while a long poll stays unanswered."""
    cluster.route(b"poll", is_long_poll=True)
    cluster.started.clear()
    cluster.route(b"1")
    cluster.serve(decline=True)
    assert cluster.serve() == [(cluster.backup, b"1")]


def test_large_requests_are_slowed(cluster):
    """Bodies larger than a frame travel in parts, and requests beyond the link's limit wait instead of failing."""
    bodies = [bytes([number]) * (3 << 20) for number in range(3)]
    for body in bodies:
        cluster.route(body, True)
    cluster.advance(12)
    assert [len(cluster.serve()) for _ in bodies] == [1, 1, 1]
    assert [it.body for it in cluster.outcomes] == bodies
    assert cluster.largest_frame < FORWARD_WINDOW_BYTES + 1024


def test_an_early_response_without_rows(cluster):
    """A repeated in-memory write, which stages nothing, does not leave its replica waiting for a commit."""

    def put(ref):
        return ShardInput(cluster.shard, Put(ref, "big", b"k", b"v", in_memory=True, request_id=bytes(16)))

    for make_request in (put, lambda ref: Put(ref, "default", b"k", b"v"), put):
        cluster.request(cluster.primary, make_request)
    replica = cluster.primary.node.queries.shards.ready(cluster.shard)
    assert not replica.components.key_reader.has_acked_staged_writes
