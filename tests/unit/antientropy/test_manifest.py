"""Tests of manifests and the GC horizon, with peers that are stale, outdated, slow or have a wrong clock.

A manifest lists all entries that a replica holds. It is sent to a peer that has missed deletes whose tombstones are
already purged.
"""

from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.clock import COUNTER_BITS, JUMP_HOLD_S
from peernode.protocol.core.effects import Disconnect
from peernode.protocol.core.rows import Entry, HeadRow, RecordRow
from peernode.protocol.errors import ProtocolViolation
from peernode.protocol.expiry_encoding import EARLIEST_HLC, counter_expiry, with_counter_flag
from peernode.protocol.gc import collector
from peernode.protocol.hybrid_clock import CLOCK_RANGE_MS
from peernode.protocol.inputs import Delete, Put
from peernode.protocol.keyspaces.definitions import CONFLICT_LOG_KEYSPACE, define
from peernode.protocol.kv.conflicts import lww_log
from peernode.protocol.kv.conflicts.lww_log import ResurrectedEntry
from peernode.protocol.limits import TOMBSTONE_AGE_S
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.gc_horizon import HORIZON_RECORD
from peernode.protocol.replica.manifest import Manifest, ManifestBuilder
from peernode.protocol.replica.messages import (
    Batch,
    Chunk,
    Horizon,
    ManifestPart,
    ManifestTrailer,
    OriginRows,
    Pull,
)
from peernode.protocol.types import NodeId

from ...sim.cluster.fakes import Disk
from ..fixtures.node import EPOCH_MS, Peer, Rig, effects_of, encode, outcomes, payloads

KEYSPACE = define("default").id
AUTHOR = (NodeId(b"a" * 32), 1)
OTHER = (NodeId(b"o" * 32), 1)
HORIZON = EPOCH_MS << COUNTER_BITS
PRE_HORIZON_ENTRY = WireEntry(1, KEYSPACE, b"late", HORIZON - 1, b"v")

seq_sets = st.sets(st.integers(1, 60))


@given(seq_sets, seq_sets, seq_sets, st.integers(1, 50))
def test_manifest_lists_stored_and_explicitly_added_entries(
    there: set[int], was: set[int], held: set[int], size: int
) -> None:
    """A manifest lists the stored and the explicitly added entries, whatever the size of its parts.

    Entries of an origin that the manifest does not include are never reported as unlisted.
    """
    disk, builder, manifest = Disk(), ManifestBuilder([AUTHOR]), Manifest()
    disk.apply(tuple(Entry(1, b"%d" % seq, 1, *AUTHOR, seq, b"") for seq in there))
    for seq in was:
        builder.include(Entry(1, b"", 1, *AUTHOR, seq, b""))
    while parts := builder.next_parts(disk, size):
        manifest.add_parts(parts)
    assert manifest.unlisted(AUTHOR, sorted(held)) == sorted(held - there - was)
    assert (manifest.unlisted(OTHER, sorted(held)), manifest.lists(OTHER, 1)) == ([], False)


def test_manifest_with_overflowing_seqs_is_a_protocol_violation() -> None:
    """A manifest is rejected if its deltas add up to more than the largest sequence number."""
    with pytest.raises(ProtocolViolation):
        Manifest().add_parts([ManifestPart(*AUTHOR, [1 << 62] * 2)])


def rig_after_purge(run: int = 1) -> Rig:
    """Return a node that has purged the tombstone with sequence number 5 of `AUTHOR`."""
    disk = Disk()
    disk.apply(
        (HeadRow(*AUTHOR, 9, (), 5), RecordRow(HORIZON_RECORD, b"", encode(Horizon(KEYSPACE, HORIZON))))
    )
    return Rig(disk=disk, run=run).start(*(["b:1"] if run > 1 else []))


def pre_horizon_chunk(peer: Peer, session: int = 1) -> bytes:
    return peer.envelope(
        Chunk(
            session,
            0,
            1,
            [OriginRows(peer.node_id, 1, [PRE_HORIZON_ENTRY])],
            [(peer.node_id, 1, 1)],
            None,
            True,
        )
    )


@pytest.mark.parametrize(("head", "has_manifest"), [(4, True), (5, False)])
def test_peer_behind_gc_horizon_gets_manifest(head: int, has_manifest: bool) -> None:
    """A peer gets a manifest only if it has missed purged tombstones."""
    rig, peer = rig_after_purge(), Peer("b")
    rig.join(peer)
    effects = rig.receive(peer, peer.envelope(Pull(1, [(*AUTHOR, head)], 0, [], None)))
    assert [chunk.has_manifest for chunk in payloads(effects, Chunk)] == [has_manifest]
    assert not effects_of(effects, Disconnect)


def test_pre_horizon_entry_is_ignored_in_gossip_and_resurrected_by_sync() -> None:
    """Sync rewrites an entry that is older than the GC horizon as a write of this node.

    The new entry ranks just above the horizon and remembers the original timestamp.
    """
    rig, peer = rig_after_purge(), Peer("b")
    rig.join(peer)
    rig.receive(peer, peer.envelope(Batch(1, 1, 1, [PRE_HORIZON_ENTRY])))
    assert rig.node.queries.root_store.newest(KEYSPACE, PRE_HORIZON_ENTRY.key) is None
    rig.receive(peer, pre_horizon_chunk(peer))
    resurrected = rig.node.queries.root_store.newest(KEYSPACE, PRE_HORIZON_ENTRY.key)
    assert (
        resurrected.value,
        resurrected.value_hlc,
        resurrected.write_hlc,
        resurrected.origin,
        rig.node.queries.root_store.resurrected_count,
    ) == (
        b"v",
        HORIZON + 1,
        PRE_HORIZON_ENTRY.hlc,
        rig.node.origin,
        1,
    )


@pytest.mark.parametrize(("hlc", "stamp"), [(HORIZON - 1, HORIZON + 1), (HORIZON + 9, EARLIEST_HLC)])
def test_counter_is_pre_horizon_only_if_its_own_timestamp_is_old(hlc: int, stamp: int) -> None:
    """A counter older than the GC horizon is rewritten above it, to win against tombstones on other nodes.

    The counter is not deleted, even though it is encoded as a TTL refresh.
    """
    rig, peer = rig_after_purge(), Peer("b")
    rig.join(peer)
    group = OriginRows(peer.node_id, 1, [WireEntry(1, KEYSPACE, b"n", hlc, b"0", counter_expiry(1))])
    renews = (((1, with_counter_flag(EARLIEST_HLC)),),)
    rig.receive(
        peer, peer.envelope(Chunk(1, 0, 1, [group], [(peer.node_id, 1, 1)], None, True, renews, HORIZON))
    )
    held = rig.node.queries.root_store.newest(KEYSPACE, b"n")
    assert (held.value, held.is_counter, held.value_hlc) == (b"0", True, stamp)


def test_pre_horizon_entry_is_not_merged_until_node_is_writable() -> None:
    """A node that cannot write yet skips an entry that is older than the GC horizon and pulls again."""
    rig, peer = rig_after_purge(run=2), Peer("b")
    rig.join(peer)
    rig.receive(peer, pre_horizon_chunk(peer))
    assert rig.node.queries.root_store.newest(KEYSPACE, PRE_HORIZON_ENTRY.key) is None
    assert [pull.session for pull in payloads(rig.wait(0.6), Pull)] == [2]


def test_chunk_delayed_by_tombstone_age_is_discarded() -> None:
    """After a long process pause, a queued chunk is discarded even if it is read before any timer fires."""
    rig, peer = rig_after_purge(), Peer("b")
    rig.join(peer)
    rig.now_s += TOMBSTONE_AGE_S
    rig.receive(peer, pre_horizon_chunk(peer))
    assert rig.node.queries.root_store.newest(KEYSPACE, PRE_HORIZON_ENTRY.key) is None


@pytest.mark.parametrize(
    ("ahead_ms", "counts"), [(5000, True), (3_600_000, True), (CLOCK_RANGE_MS + 3_600_000, False)]
)
def test_peer_gc_horizon_is_adopted_unless_impossible(ahead_ms: int, counts: bool) -> None:
    """After adopting a peer's GC horizon, a node orders its writes after it, even with a slow clock."""
    rig, peer = Rig().start(), Peer("b")
    rig.join(peer)
    horizon = Horizon(KEYSPACE, rig.now.wall_ms + ahead_ms << COUNTER_BITS)
    end = ManifestTrailer([(*AUTHOR, 5)], [horizon], [])
    rig.receive(
        peer,
        peer.envelope(
            Chunk(1, 0, 1, [], [(*AUTHOR, 9)], None, True, has_manifest=True, manifest_trailer=end)
        ),
    )
    rig.wait(0.1)
    rig.handle(Put(None, "default", b"k", b"v"))
    (written,) = outcomes(rig.wait(3) + rig.commit())
    replica = rig.node.components.replica
    assert (written.entry.hlc > horizon.timestamp, replica.versions.purged_seqs()) == (
        counts,
        {AUTHOR: 5} if counts else {},
    )


@pytest.mark.parametrize(("kept", "left"), [(0, 0), (2, 1), (4, 4), (8, 6), (11, 11), (12, 12), (20, 12)])
def test_retained_tombstone_count_is_independent_of_scan_step(kept: int, left: int, monkeypatch) -> None:
    """GC honours `tombstones_kept` even in small steps. Tombstones of one millisecond are purged together."""
    monkeypatch.setattr(collector, "TOMBSTONES_SCANNED_MAX", 2)
    rig, keys = Rig(tombstones_kept=kept, tombstone_age_s=1).start(), (b"%d" % it for it in range(12))
    for together in (1, 5, 2, 3, 1):
        for key in islice(keys, together):
            rig.handle(Put(None, "default", key, b"v"), Delete(None, "default", key))
        rig.wait(0.01)
    rig.wait(JUMP_HOLD_S + 5)  # a node without peers distrusts its clock for `JUMP_HOLD_S`
    assert rig.node.queries.root_store.tombstones == left


@pytest.mark.parametrize("kinds", [(ResurrectedEntry, Entry), (Entry, ResurrectedEntry)])
def test_conflict_log_prefers_resurrected_record_to_superseded_record(kinds: tuple[type, type]) -> None:
    """An entry logged both as resurrected and as superseded is listed as resurrected, in either row order."""
    rig = Rig().start()
    records = [lww_log._encode(kind(KEYSPACE, b"k", 1, *AUTHOR, 1, b"v")) for kind in kinds]
    rig.disk.apply(
        tuple(Entry(CONFLICT_LOG_KEYSPACE, b"%d" % at, 1, *OTHER, at, it) for at, it in enumerate(records, 1))
    )
    assert [type(it) for it in rig.node.components.conflict_log.list_conflicts(b"", 0)[KEYSPACE][b"k"]] == [
        ResurrectedEntry
    ]
