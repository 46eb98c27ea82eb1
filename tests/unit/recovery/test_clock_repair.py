"""A leaf, or a member of 1.0, retracts and rewrites its entries with future timestamps, and replicas converge."""

import tracemalloc
from collections.abc import Iterator

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from peernode.protocol.antientropy.pull_session import RESUME_META_KEY
from peernode.protocol.clock import COUNTER_BITS, timestamp_ms
from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.core.rows import Entry, HeadRow
from peernode.protocol.inputs import Delete, Increment, Put
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.recovery.write_gate import RunIdentity
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch, Chunk, OriginRows, Pull, as_heads
from peernode.protocol.replica.retractions import KEY_PREFIX
from peernode.protocol.replica.store import Origin

from ...sim.cluster.fakes import Disk
from ..fixtures.histories import ORIGINS, histories
from ..fixtures.node import EPOCH_MS, Peer, Rig, effects_of, payloads, sent_messages
from ..fixtures.replica import ReplicaRig
from .fast_joiners import AHEAD_MS, join_and_sync, retract_future

B, C = Peer("b"), Peer("c")
LINEAGE, OTHER_LINEAGE = 7, 8
KEYSPACE = define("default").id


def put(key: bytes = b"k", value: bytes = b"v", ttl_ms: int | None = None) -> Put:
    return Put(key, "default", key, value, ttl_ms)


def rig_with_fast_clock() -> Rig:
    """Return a node that wrote alone with a clock ten minutes ahead, and then linked to two peers."""
    rig = Rig().start()
    for write in (put(b"k"), put(b"dated", ttl_ms=60_000), put(b"gone"), Delete(None, "default", b"gone")):
        rig.handle(write)
    rig.commit()
    return join_and_sync(rig, B, C)


def correct_clock(rig: Rig) -> list[Effect]:
    """Deliver clock samples from both peers, and return the effects of the repair that begins then."""
    rig.sample_clock(B, ahead_ms=-AHEAD_MS)
    rig.sample_clock(C, ahead_ms=-AHEAD_MS)
    rig.now_s += 0.25
    return retract_future(rig)


def staged(effects: list[Effect]) -> list[Entry]:
    """Return the staged entries, except the rows that store retractions."""
    rows = [row for stage in effects_of(effects, Stage) for row in stage.rows]
    return [row for row in rows if isinstance(row, Entry) and not row.key.startswith(KEY_PREFIX)]


def time_ms(rig: Rig) -> int:
    return rig.node.components.time.time_ms(rig.now)


# The node whose clock was wrong


def test_a_member_only_sets_its_clock_back() -> None:
    """Its entries keep their timestamps, and a TTL keeps its length."""
    rig = rig_with_fast_clock()
    before = rig.disk.get(KEYSPACE, b"k")
    for peer in (B, C):
        rig.sample_clock(peer, ahead_ms=-AHEAD_MS)
    rig.wait(4.0)
    rig.handle(put(b"other"))
    rig.commit()
    assert (rig.disk.get(KEYSPACE, b"k"), rig.node.components.replica.retractions.has_any) == (before, False)
    assert timestamp_ms(rig.disk.get(KEYSPACE, b"other").hlc) == time_ms(rig)
    assert 55_000 < rig.disk.get(KEYSPACE, b"dated").expires_ms - time_ms(rig) <= 56_000


def test_entries_from_the_future_are_written_again() -> None:
    """Repair rewrites puts and deletes in order, in one commit, with a new lineage and correct timestamps.

    TTLs restart with their full duration.
    """
    rig = rig_with_fast_clock()
    effects = correct_clock(rig)
    entries = staged(effects)
    assert [(entry.key, entry.value) for entry in entries] == [
        (b"k", b"v"),
        (b"dated", b"v"),
        (b"gone", None),
    ]
    assert {entry.lineage for entry in entries} == {rig.node.origin[1]} != {1}
    assert [entry.seq for entry in entries] == [2, 3, 4]  # after the retraction
    assert {timestamp_ms(entry.hlc) for entry in entries} == {time_ms(rig)}
    assert [entry.expires_ms for entry in entries] == [0, time_ms(rig) + 60_000, 0]


def test_non_time_expiry_is_preserved() -> None:
    """After clock repair, a counter keeps its generation and increments, and an ephemeral key stays ephemeral."""
    rig = Rig().start()
    written = staged(rig.handle(Increment(None, "default", b"counter", 5)))
    written += staged(rig.handle(Put(None, "default", b"service", b"", while_alive=True)))
    rig.commit()
    before = {entry.key: entry.expires_ms for entry in written}
    entries = staged(correct_clock(join_and_sync(rig, B, C)))
    assert {entry.key: entry.expires_ms for entry in entries} == before


def test_key_expired_by_wrong_clock_stays_expired() -> None:
    """An expired key does not return, even if the clock is corrected gradually or the first repair fails."""
    rig = Rig().start()
    rig.handle(put(b"k", ttl_ms=1_000))
    rig.commit()
    rig.wait(5.0)
    assert value(rig) is None
    join_and_sync(rig, B, C)
    rig.sample_clock(B, ahead_ms=-AHEAD_MS)
    rig.wait(0.25)
    correct_clock(rig)
    rig.fail()
    retract_future(rig)
    rig.commit()
    assert rig.node.origin[1] != 1
    assert value(rig) is None


class LargeDisk(Disk):
    """A disk that allocates a new 1 MiB value on every read, as a real store would."""

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        for entry in super().by_origin(origin, after_seq, corrupt):
            yield replace(entry, value=bytes(2**20))


def test_entries_with_valid_timestamps_are_not_held_in_memory() -> None:
    """Clock repair does not accumulate the unaffected entries, which may not fit into memory."""
    disk, me = LargeDisk(), Rig().node.origin
    hlc = (EPOCH_MS - AHEAD_MS) << COUNTER_BITS
    disk.apply(tuple(Entry(KEYSPACE, bytes([seq]), hlc, *me, seq, b"") for seq in range(1, 33)))
    disk.apply((HeadRow(*me, 32),))
    rig = Rig(disk=disk).start()
    rig.handle(put())
    rig.commit()
    join_and_sync(rig, B, C)
    tracemalloc.start()
    entries = staged(correct_clock(rig))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert [entry.key for entry in entries] == [b"k"]
    assert peak_bytes < 4 * 2**20


def test_keys_stay_readable_during_repair() -> None:
    """A key is readable throughout clock repair, and can be overwritten immediately afterwards."""
    rig = rig_with_fast_clock()
    correct_clock(rig)
    assert value(rig) == b"v"
    rig.commit()
    assert value(rig) == b"v"
    rig.handle(put(b"k", b"newer"))
    rig.commit()
    entry = rig.node.queries.root_store.get("default", b"k", rig.now)
    assert isinstance(entry, Entry) and entry.value == b"newer"
    assert abs(timestamp_ms(entry.hlc) - time_ms(rig)) < 10


def test_repair_is_retried_after_failed_commit() -> None:
    """A retraction that failed to commit is repeated, and rewrites the same entries."""
    rig = rig_with_fast_clock()
    correct_clock(rig)
    rig.fail()
    rig.now_s += 0.25
    assert [entry.key for entry in staged(retract_future(rig))] == [b"k", b"dated", b"gone"]


def test_retraction_survives_restart() -> None:
    """A restarted node still announces its retractions, and applies them to entries that peers send back."""
    rig = rig_with_fast_clock()
    correct_clock(rig)
    rig.commit()
    retractions = rig.node.components.clock_repair.cutoffs
    restarted = Rig(disk=rig.disk, identity=RunIdentity(2, 1, rig.node.origin[1], bytes(16))).start()
    (record, *_) = payloads(restarted.link(B), MemberRecord)
    assert isinstance(record, MemberRecord)
    assert record.voided == retractions == [(1, retractions[0][1])]
    late = Entry(KEYSPACE, b"k", retractions[0][1] + 1, restarted.keys.node_id, 1, 1, b"v")
    assert restarted.node.components.replica.retractions.is_retracted(late)


def test_a_year_of_lineages_is_retracted() -> None:
    """All lineages stay retracted after a restart, and the member record is one that earlier versions accept."""
    disk, me = Disk(), Rig().keys.node_id
    hlc = EPOCH_MS << COUNTER_BITS
    written = [Entry(KEYSPACE, b"%d" % day, hlc + day, me, day, 1, b"v") for day in range(2, 367)]
    disk.apply((*written, *(HeadRow(*entry.origin, 1) for entry in written)))
    rig = Rig(disk=disk, identity=RunIdentity(1, 0, 400, bytes(16))).start()
    rig.handle(put())
    rig.commit()
    correct_clock(join_and_sync(rig, B, C))
    rig.commit()
    restarted = Rig(disk=disk, identity=RunIdentity(2, 1, rig.node.origin[1], bytes(16))).start()
    assert all(map(restarted.node.components.replica.retractions.is_retracted, written))
    announced = restarted.node.components.membership.record.voided
    assert [lineage for lineage, _ in announced] == [*range(352, 367), 400]


# Other nodes


def expected_winners(cutoffs: dict[Origin, int], entries: list[Entry]) -> dict[bytes, Entry]:
    """Return each key's winner: the newest unretracted entry, or the newest retracted one if there is none."""

    def order(entry: Entry) -> tuple[bool, tuple[int, bytes, int, int]]:
        return (entry.hlc <= cutoffs.get(entry.origin, entry.hlc), entry.version)

    return {entry.key: entry for entry in sorted(entries, key=order)}


@given(histories(), st.dictionaries(st.sampled_from(ORIGINS), st.integers(0, 4)), st.data())
def test_replicas_with_same_retractions_converge(
    history: list[Entry], voids: dict[Origin, int], data: st.DataObject
) -> None:
    """In any merge order, a retracted entry never wins against an unretracted one."""
    rig = ReplicaRig()
    for (node, lineage), hlc in voids.items():
        rig.replica.retractions.add(node, [(lineage, hlc)])
    rig.merge(data.draw(st.permutations(history)))
    rig.commit()
    assert {entry.key: entry for entry in rig.disk.entries.values()} == expected_winners(voids, history)


def test_earliest_cutoff_applies() -> None:
    """A retraction's cutoff can only move earlier, and only such a move is reported as a change."""
    rig, (node, lineage) = ReplicaRig(), ORIGINS[0]
    assert [rig.replica.retractions.add(node, [(lineage, hlc)]) for hlc in (5, 5, 9, 4)] == [
        True,
        False,
        False,
        True,
    ]
    assert rig.replica.retractions.earliest_cutoff == 4


def test_entry_superseded_by_retracted_entry_is_refetched() -> None:
    """After a retraction, all entries above the cutoff are re-fetched once from each peer, even if covered.

    Such a session does not advance the version vector.
    """
    rig = join_and_sync(Rig().start(), B, C)
    now = EPOCH_MS + int(rig.now_s * 1000) << COUNTER_BITS
    older, retracted = (WireEntry(1, KEYSPACE, b"k", now + later, b"%d" % later) for later in (1, 2))
    rig.receive(C, C.envelope(Batch(OTHER_LINEAGE, 1, 1, [older]), seq=1))
    rig.receive(B, B.envelope(Batch(LINEAGE, 1, 1, [retracted]), seq=1))
    rig.commit()
    assert value(rig) == b"2"

    vector, links = as_heads(rig.node.components.replica.versions.vector), []
    effects = rig.receive(B, B.signed_record(1, voided=[(LINEAGE, now)]))
    for peer, group in ((B, []), (C, [OriginRows(C.node_id, OTHER_LINEAGE, [older])])):
        ((link, pull),) = [(link, pull) for (link,), pull in sent_messages(effects) if isinstance(pull, Pull)]
        assert (pull.refetch_above, pull.vector) == (now, vector)
        links.append(link)
        cut, position = [(peer.node_id, 99, 5)], (peer.node_id, 99, 1)
        rig.receive(peer, peer.envelope(Chunk(pull.session, 0, 1, group, cut, position, False)))
        rig.commit()
        assert rig.disk.get_meta(RESUME_META_KEY) is None
        effects = rig.receive(peer, peer.envelope(Chunk(pull.session, 1, 1, [], None, None, True)))
        effects += rig.commit()
    assert links == [rig.links["b"], rig.links["c"]]
    assert payloads(rig.wait(0.4), Pull) == []
    assert value(rig) == b"1"
    assert as_heads(rig.node.components.replica.versions.vector) == vector


def test_refetch_runs_once_per_peer_and_retraction() -> None:
    """A completed re-fetch is repeated only for a new retraction, not on each link, as it resends much data."""
    rig = join_and_sync(Rig().start(), B)
    now = EPOCH_MS + int(rig.now_s * 1000) << COUNTER_BITS
    refetches = []
    for incarnation, cutoff in ((1, now), (2, now), (3, now - 1)):
        effects = rig.receive(B, B.signed_record(incarnation, voided=[(LINEAGE, cutoff)]))
        rig.drop_link(B)
        effects += rig.link(B)
        while pulls := [pull for pull in payloads(effects, Pull) if isinstance(pull, Pull)]:
            refetches += [(incarnation, pull.refetch_above) for pull in pulls if pull.refetch_above]
            effects = (
                rig.receive(B, B.envelope(Chunk(pulls[-1].session, 0, 1, [], [], None, True))) + rig.commit()
            )
    assert refetches == [(1, now), (1, now), (3, now - 1), (3, now - 1)]


def test_retraction_during_refetch_is_not_counted_as_done() -> None:
    """A re-fetch that began before a retraction with an earlier cutoff is repeated, also after a restart."""
    rig = join_and_sync(Rig().start(), B)
    now = EPOCH_MS + int(rig.now_s * 1000) << COUNTER_BITS
    (pull,) = payloads(rig.receive(B, B.signed_record(1, voided=[(LINEAGE, now)])), Pull)
    assert isinstance(pull, Pull)
    rig.receive(B, B.signed_record(2, voided=[(LINEAGE, now - 1)]))
    rig.receive(B, B.envelope(Chunk(pull.session, 0, 1, [], [], None, True)))
    rig.wait(1.0)
    restarted = Rig(disk=rig.disk, run=2).start()
    restarted.join(B)
    effects = restarted.receive(B, B.envelope(Chunk(1, 0, 1, [], [], None, True))) + restarted.commit()
    assert [pull.refetch_above for pull in payloads(effects, Pull) if isinstance(pull, Pull)] == [now - 1]


def test_refetch_is_repeated_after_failed_commit() -> None:
    """A re-fetch lost in a failed commit must be repeated, because no heartbeat advertises its entries."""
    rig = join_and_sync(Rig().start(), B)
    now = EPOCH_MS + int(rig.now_s * 1000) << COUNTER_BITS
    effects = rig.receive(B, B.signed_record(1, voided=[(LINEAGE, now)]))
    rig.commit()
    (pull,) = payloads(effects, Pull)
    assert isinstance(pull, Pull)
    group = OriginRows(C.node_id, OTHER_LINEAGE, [WireEntry(1, KEYSPACE, b"k", now + 1, b"v")])
    rig.receive(B, B.envelope(Chunk(pull.session, 0, 1, [group], [], None, True)))
    rig.fail()
    (pull,) = payloads(rig.wait(5.1), Pull)
    assert isinstance(pull, Pull) and pull.refetch_above == 0
    effects = rig.receive(B, B.envelope(Chunk(pull.session, 0, 1, [], [], None, True)))
    (pull,) = payloads(effects + rig.commit(), Pull)
    assert isinstance(pull, Pull) and pull.refetch_above == now


def value(rig: Rig) -> bytes | None:
    entry = rig.node.queries.root_store.get("default", b"k", rig.now)
    return entry.value if isinstance(entry, Entry) else None
