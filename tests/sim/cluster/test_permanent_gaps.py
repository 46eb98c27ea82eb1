"""Entries beyond a gap that no node can fill reach all replicas, although no version vector shows them."""

from __future__ import annotations

import pytest

from peernode.protocol.antientropy import reconcile
from peernode.protocol.gc.orphan_entry_rewrite import OrphanRewriter
from peernode.protocol.versions import PROTOCOL_MAX

from .hosts import Host
from .scripted import KEY, KEYSPACE, ScriptedCluster, pull_session
from .test_divergence import DETECTION_S, REPAIR_S, detects_divergence

HOP_S = 6.0
"""The time in which such entries cross one link."""


def strand(cluster: ScriptedCluster, author: Host, holder: Host) -> None:
    """Crash `author` when only `holder` has its write of `KEY`, from a sync session that has not finished."""
    cluster.isolate(author)
    cluster.put(author)
    cluster.fill(author, 200)
    cluster.advance(1)
    cluster.link(author, holder)
    cluster.step_until(lambda: holder.disk.get(KEYSPACE, KEY))
    assert pull_session(holder) is not None
    cluster.isolate(author)
    cluster.crash(author)


def started(nodes: int, protocol: int = PROTOCOL_MAX) -> ScriptedCluster:
    cluster = ScriptedCluster(nodes, protocol=protocol)
    cluster.write_everywhere()
    return cluster


def is_quiet(cluster: ScriptedCluster) -> bool:
    """Return whether no node pulls any more, or reports divergence."""
    pulls = [it.node.components.sync_receiver.pulls for it in cluster.nodes if it.node is not None]
    before = [it.last_id for it in pulls]
    cluster.advance(2 * HOP_S)
    return before == [it.last_id for it in pulls] and not any(map(detects_divergence, cluster.nodes))


@pytest.mark.parametrize("is_noticed", [True, False])
def test_writes_that_a_restore_has_stranded_reach_a_node_without_a_link_to_their_author(is_noticed):
    """The author returns from an old disk, and its peer is the only one that it can reach."""
    cluster = started(3)
    holder, other, author = cluster.nodes
    backup = author.disk.copy()
    strand(cluster, author, holder)
    cluster.link(author, holder)
    cluster.restore(author, backup, is_noticed=is_noticed)
    cluster.advance(2 * HOP_S)
    assert holder.disk.entries == other.disk.entries == author.disk.entries
    assert cluster.visible_values() == {b"v"}
    cluster.advance(HOP_S)
    assert is_quiet(cluster)


def test_writes_of_a_lost_node_cross_several_links_while_all_nodes_write():
    """Such nodes never have equal version vectors, so they cannot compare digests."""
    cluster = started(4)
    holder, middle, far, author = cluster.nodes
    cluster.isolate(far)
    cluster.link(far, middle)
    cluster.advance(HOP_S)
    strand(cluster, author, holder)
    for _ in range(int(2 * HOP_S / 0.1)):
        for host in (holder, middle, far):
            cluster.put(host, host.name.encode())
        cluster.advance(0.1)
    assert cluster.visible_values() == {b"v"}


def test_a_node_claims_to_be_in_sync_only_after_offering_its_stranded_entries():
    """The version vectors are equal all the time."""
    cluster = started(2)
    holder, other = cluster.nodes

    def is_doubtful():
        queries = holder.node.queries
        return "gap" in str(queries.claims.sync_problems(queries.survey_without_peers()))

    cluster.deliver_after_gap(holder, other)
    cluster.advance(1)
    assert is_doubtful()
    cluster.advance(2 * HOP_S)
    assert (is_doubtful(), cluster.visible_values()) == (False, {b"v"})


def test_a_lost_row_is_repaired_despite_a_permanent_gap():
    """Nodes that hold stranded entries still compare their digests."""
    cluster = started(3)
    holder, other, author = cluster.nodes
    strand(cluster, author, holder)
    cluster.advance(2 * HOP_S)
    cluster.crash(other)
    cluster.checks.altered(other, (KEYSPACE, b"other/1"))
    other.disk.lose((KEYSPACE, b"other/1"))
    cluster.boot(other)
    cluster.advance(HOP_S + DETECTION_S + REPAIR_S)
    assert cluster.visible_values(b"other/1") == {b"v"}


def test_no_digests_are_compared_with_an_older_node_after_a_permanent_gap():
    """A repair would make that node stop sending digests, so that the report of divergence would never end."""
    cluster = started(3, protocol=6)
    holder, _, author = cluster.nodes
    strand(cluster, author, holder)
    cluster.advance(HOP_S)
    assert is_quiet(cluster)


def test_a_manifest_is_applied_despite_many_stranded_entries(monkeypatch):
    """They are not rewritten, as in a keyspace with voters, and are more than a reconciliation reads."""
    monkeypatch.setattr(reconcile, "SYNC_SCANNED_MAX", 2)
    monkeypatch.setattr(OrphanRewriter, "step", lambda *_: True)
    cluster = started(3)
    holder, other, author = cluster.nodes
    cluster.put(holder, b"gone")
    strand(cluster, author, holder)
    cluster.advance(2 * HOP_S)
    cluster.isolate(other)
    cluster.delete_and_purge(holder, b"gone")
    cluster.heal()
    assert cluster.visible_values(b"gone") == {None}
