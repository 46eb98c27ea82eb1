"""Tests of `Replica`: merges converge in any order, and a failed commit has no effect."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.clock import AHEAD_MAX_MS, COUNTER_BITS
from peernode.protocol.core.rows import Entry, HeadRow
from peernode.protocol.errors import CloseReason, ProtocolViolation, RequestError
from peernode.protocol.kv.write_validation import check_conditions
from peernode.protocol.limits import (
    BATCH_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.replica.entry import WireEntry, from_rows, version_text
from peernode.protocol.replica.messages import Batch
from peernode.protocol.replica.seq_ranges import Coverage
from peernode.protocol.types import NodeId

from ...sim.cluster.fakes import Disk
from ..fixtures.histories import ORIGINS, histories
from ..fixtures.replica import KEYSPACE, ME, NOW, ReplicaRig, winners

FULL_KEY = (KEYSPACE, b"k")
LATEST_HLC = ((NOW.wall_ms + AHEAD_MAX_MS + 1) << COUNTER_BITS) - 1
"""The latest timestamp that is merged at `NOW` instead of being deferred."""


@given(histories(), st.data())
def test_merging_is_commutative_associative_and_idempotent(history: list[Entry], data: st.DataObject) -> None:
    """Each key ends at its newest version, whatever the order, batching, duplication and commit timing."""
    repeats = data.draw(st.lists(st.sampled_from(history), max_size=5)) if history else []
    shuffled = data.draw(st.permutations(history + repeats))
    rig, at = ReplicaRig(), 0
    while at < len(shuffled):
        size = data.draw(st.integers(1, 5))
        rig.merge(shuffled[at : at + size])
        at += size
        if data.draw(st.booleans()):
            rig.commit()
    rig.commit()
    assert rig.disk.entries == winners(history)
    assert rig.merge(history) == 0


@given(histories(), st.data())
def test_a_failed_commit_leaves_no_trace(history: list[Entry], data: st.DataObject) -> None:
    """A failed commit discards the staged entries and all derived state. They can then be merged again."""
    cut = data.draw(st.integers(0, len(history)))
    rig = ReplicaRig()
    rig.merge(history[:cut])
    rig.commit()
    before = dict(rig.replica.versions.staged_coverage), dict(rig.disk.entries), rig.replica.digests.durable
    rig.merge(history[cut:], dict.fromkeys(ORIGINS, 99))
    rig.fail()
    assert (rig.replica.versions.staged_coverage, rig.disk.entries, rig.replica.digests.staged) == before
    rig.merge(history[cut:])
    rig.commit()
    assert rig.disk.entries == winners(history)


def test_covered_but_absent_entry_is_not_merged() -> None:
    """An entry that the version vector covers but the store lacks was superseded, and must not return (S3).

    The entry that superseded it may already have been garbage collected.
    """
    node, lineage = ORIGINS[0]
    old = Entry(KEYSPACE, b"k", 1, node, lineage, 1, b"old")
    rig = ReplicaRig()
    rig.merge([], {ORIGINS[0]: 1})
    assert rig.merge([old]) == 0
    assert rig.merge([Entry(KEYSPACE, b"k", 2, node, lineage, 2, b"new")]) == 1


def test_write_supersedes_versions_its_node_has_seen() -> None:
    """A local write wins against a merged entry, even one whose timestamp is ahead of the local clock."""
    ahead = Entry(KEYSPACE, b"k", LATEST_HLC, *ORIGINS[0], 1, b"theirs")
    rig = ReplicaRig()
    rig.merge([ahead])
    assert rig.put(b"k", b"ours").version > ahead.version


def test_future_timestamp_stays_with_its_key() -> None:
    """An entry from the future is merged and covered. Only a write that replaces it is stamped above it (S5)."""
    origin, future = ORIGINS[0], 2 * LATEST_HLC
    rows = [WireEntry(seq, KEYSPACE, b"%d" % seq, hlc, b"") for seq, hlc in ((1, 1), (2, future), (3, 3))]
    rig = ReplicaRig()
    with rig.turn() as turn:
        assert rig.replica.merge_batch(turn, origin[0], Batch(origin[1], 1, 3, rows))
    rig.commit()
    assert rig.disk.coverage() == {origin: Coverage(3)}
    assert [rig.put(b"2").hlc, rig.put(b"2").hlc] == [future + 1, future + 2]
    assert rig.put(b"k").hlc < LATEST_HLC


def test_impossible_timestamp_is_refused() -> None:
    """No clock shows such a time, and a write above it would not fit into a message."""
    with pytest.raises(ProtocolViolation, match="impossible timestamp"):
        ReplicaRig().merge([Entry(KEYSPACE, b"k", (1 << 62) - 1, *ORIGINS[0], 1, b"v")])


def test_readers_see_committed_rows_only() -> None:
    """A staged write is visible to later writes, but not to readers."""
    rig = ReplicaRig()
    first = rig.put(b"k", b"1")
    assert (rig.newest(b"k"), rig.replica.is_staged(FULL_KEY)) == (None, True)
    rig.commit()
    second = rig.put(b"k", b"2")
    assert (rig.newest(b"k"), rig.replica.is_staged(FULL_KEY)) == (first, True)
    rig.commit()
    assert (rig.newest(b"k"), rig.replica.is_staged(FULL_KEY)) == (second, False)


@pytest.mark.parametrize("is_committed", [True, False])
def test_write_conditions_use_the_newest_version(is_committed: bool) -> None:
    """Conditions are checked against staged and stored keys, whether present, deleted, expired or unknown."""
    rig = ReplicaRig()
    stale = version_text(rig.put(b"k", b"1"))
    current = version_text(rig.put(b"k", b"2", expires_ms=50))
    rig.put(b"gone", None)
    if is_committed:
        rig.commit()

    def code(key: bytes, if_version: str | None, if_absent: bool, time_ms: int = 49) -> str | None:
        newest = rig.replica.newest((KEYSPACE, key))
        error = check_conditions(newest, if_version, if_absent, time_ms)
        return error.code if isinstance(error, RequestError) else None

    assert code(b"k", None, False) is None
    assert (code(b"k", None, True), code(b"k", None, True, 50)) == ("exists", None)
    assert (code(b"k", current, False), code(b"k", current, False, 50)) == (None, "conflict")
    assert (code(b"k", stale, False), code(b"k", "junk", False)) == ("conflict", "conflict")
    assert (code(b"gone", None, True), code(b"gone", stale, False)) == (None, "conflict")
    assert (code(b"never", None, True), code(b"never", stale, False)) == (None, "conflict")


commits = st.lists(st.tuples(st.lists(st.sampled_from([b"a", b"b", b"c"]), max_size=4), st.booleans()))


@given(commits)
def test_batches_are_contiguous_and_seqs_are_never_reused(
    plan: list[tuple[list[bytes], bool]],
) -> None:
    """Despite failed commits, batch ranges are contiguous, and an in-order receiver gets the same entries."""
    writer, reader, last_sent, used_seqs = ReplicaRig(), ReplicaRig(ORIGINS[0]), 0, set[int]()
    for keys, is_stored in plan:
        for key in keys:
            seq = writer.put(key).seq
            assert seq not in used_seqs
            used_seqs.add(seq)
        if not is_stored:
            writer.fail()
            continue
        for batch in writer.replica.versions.make_batches(writer.commit()):
            assert batch.first == last_sent + 1
            last_sent = batch.last
            with reader.turn() as turn:
                assert reader.replica.merge_batch(turn, ME[0], batch)
    reader.commit()
    writer.fail()
    assert reader.disk.entries == writer.disk.entries
    assert reader.replica.versions.vector.get(ME, 0) == last_sent == writer.replica.versions.own_head


def test_a_commit_of_large_values_makes_several_batches() -> None:
    """A large commit is divided into batches that each fit into a frame and together hold all its entries."""
    rig = ReplicaRig()
    entries = [rig.put(b"%d" % n, bytes(VALUE_BYTES_MAX)) for n in range(5)]
    batches = rig.replica.versions.make_batches(rig.commit())
    assert [(batch.first, batch.last) for batch in batches] == [(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)]
    assert [entry for batch in batches for entry in from_rows(ME, batch.rows)] == entries
    small = ReplicaRig()
    for n in range(2_000):
        small.put(b"%d" % n, bytes(1_000))
    sizes = [len(batch.rows) * 1_000 for batch in small.replica.versions.make_batches(small.commit())]
    assert sum(sizes) == 2_000_000
    assert max(sizes) <= BATCH_BYTES_MAX


def test_batch_after_gap_does_not_advance_head() -> None:
    """A batch after a gap is merged and its range survives a restart. The head passes it when the gap closes."""
    writer, reader = ReplicaRig(), ReplicaRig(ORIGINS[0])
    first, second = (
        writer.replica.versions.make_batches((writer.put(key), writer.commit())[1]) for key in (b"a", b"b")
    )
    with reader.turn() as turn:
        assert not reader.replica.merge_batch(turn, ME[0], second[0])
    reader.commit()
    assert (reader.replica.versions.vector, len(reader.disk.entries)) == ({ME: 0}, 1)

    reader = ReplicaRig(ORIGINS[0], reader.disk)
    with reader.turn() as turn:
        assert reader.replica.merge_batch(turn, ME[0], first[0])
    reader.commit()
    assert (reader.replica.versions.vector, len(reader.disk.entries)) == ({ME: 2}, 2)


def test_peer_cannot_advance_our_own_head() -> None:
    """A peer's claim about our sequence numbers does not cover any that we have not assigned.

    `WriteGate` handles that case by starting a new lineage.
    """
    rig = ReplicaRig()
    rig.put(b"k")
    rig.merge([], {ME: 9})
    rig.commit()
    assert rig.replica.versions.vector == {ME: 1}
    assert rig.put(b"k").seq == 2


def test_entries_are_sent_under_the_lineage_they_were_staged_in() -> None:
    """A new lineage (writer id) starts at sequence number 1. Entries staged earlier keep the old lineage."""
    rig = ReplicaRig()
    rig.put(b"old")
    with rig.turn() as turn:
        rig.replica.versions.begin_lineage(turn, 5)
    rig.put(b"new")
    batches = rig.replica.versions.make_batches(rig.commit())
    assert [(batch.lineage, batch.first, batch.last, batch.rows[0].key) for batch in batches] == [
        (ME[1], 1, 1, b"old"),
        (5, 1, 1, b"new"),
    ]
    assert rig.replica.versions.vector == {ME: 1, (ME[0], 5): 1}


ORIGIN_LIMIT = 100


def full_of_origins() -> ReplicaRig:
    """Return a replica that knows the maximum number of origins."""
    disk = Disk()
    disk.apply(tuple(HeadRow(NodeId(n.to_bytes(32, "big")), 1, 1) for n in range(ORIGIN_LIMIT)))
    return ReplicaRig(ME, disk)


def test_origin_beyond_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The origin limit applies to entries and version vectors, or one member could exhaust all nodes' memory."""
    monkeypatch.setattr("peernode.protocol.replica.version_vector.ORIGINS_KNOWN_MAX", ORIGIN_LIMIT)
    rig = full_of_origins()
    with pytest.raises(ProtocolViolation) as error, rig.turn() as turn:
        try:
            rig.replica.merge(turn, ORIGINS[0], [Entry(KEYSPACE, b"k", 1, *ORIGINS[0], 1, b"")])
        finally:
            assert turn.rows == []
    assert error.value.reason == CloseReason.QUOTA
    with pytest.raises(ProtocolViolation, match="quota"):
        rig.merge([], {ORIGINS[0]: 1})
    rig.merge([], {(NodeId(bytes(32)), 1): 2})
    rig.commit()
    assert len(rig.replica.versions.vector) == ORIGIN_LIMIT
