"""Entries beyond a gap that no node can fill reach all replicas, although no version vector shows them."""

import pytest

from peernode.protocol.antientropy import reconcile
from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.gc.orphan_entry_rewrite import OrphanRewriter
from peernode.protocol.replica import held_seqs
from peernode.protocol.replica.held_seqs import HeldSeqs

from ..mutation import caught_by, mutants_of, noop, planted, scripts_of, wrap
from .checks import require
from .divergence_checks import DETECTION_S, REPAIR_S, detects_divergence
from .scripted import KEYSPACE, ScriptedCluster
from .stranded_writes import HOP_S, started, strand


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


def site_reconnects() -> None:
    """A hub and a site hold half an upload, with holes. They reconnect, restart, and gain one more of its entries."""
    sent: list[int] = []

    def on_chunk(original, self, turn, link, chunk):
        sent.extend(it.seq for origin, rows in chunk.entries() if origin == writer for it in rows)
        original(self, turn, link, chunk)

    def count_rows(patch):
        wrap(patch, SyncReceiver, "on_chunk", on_chunk)
        patch.setattr(OrphanRewriter, "step", lambda *_: True)

    writer = None
    with planted(count_rows):
        cluster = started(3)
        hub, site, author = cluster.nodes
        writer = author.node.components.replica.origin
        cluster.isolate(author)
        for index in range(30):
            cluster.put(author, b"upload/%d" % (index if index % 4 else 0))
        cluster.advance(1)
        *half, late = list(author.disk.by_origin(writer, 0))[-16:]
        cluster.crash(author)
        for entry in half:
            cluster.deliver_entry(hub, entry)
        cluster.advance(3 * HOP_S)
        require(
            sorted(sent) == [it.seq for it in half], f"traffic: {len(half)} entries take {len(sent)} rows"
        )
        sent.clear()
        cluster.isolate(site)
        cluster.deliver_entry(hub, late)
        cluster.advance(1)
        for host in (site, hub):
            cluster.crash(host)
            cluster.boot(host)
            cluster.heal()
            cluster.advance(2 * HOP_S)
        require(hub.disk.entries == site.disk.entries, "delivery: the site lacks an entry")
        require(sent == [late.seq], f"traffic: one entry takes {len(sent)} rows")


@caught_by(site_reconnects, "traffic")
def resends_stranded_entries(patch):
    """Each session carries all entries beyond the receiver's heads."""
    patch.setattr(HeldSeqs, "includes", noop)


@caught_by(site_reconnects, "C1|delivery")
def lists_more_than_it_holds(patch):
    """The last range includes the number after it."""
    wrap(
        patch, held_seqs, "_bounds_of", lambda original, seqs: original([*seqs, seqs[-1] + 1] if seqs else [])
    )


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Each stranded entry crosses a link once."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
