"""Tests that a node key belongs to one data directory and one process.

Each start of a node (a run) has a higher id than the last, so an outdated run id reveals a restored or cloned
directory.
"""

from random import Random

import pytest

from peernode.protocol.core.effects import Disconnect, Effect, Halt, Restart, Stage
from peernode.protocol.core.rows import Entry, MetaRow
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import Put
from peernode.protocol.recovery.write_gate import RUN_META_KEY, STORE_ID_META_KEY, RunIdentity, next_identity
from peernode.protocol.replica.version_vector import LINEAGE_META_KEY
from peernode.protocol.wire.frames import HEADER

from ...sim.cluster.fakes import Disk
from ..fixtures.node import EPOCH_MS, Peer, dialled, effects_of, sent_messages
from .runs import RUN, linked, meta_row, start_run

B, C = Peer("b", run=2_000), Peer("c")
OLD_B = Peer("b", run=1_000)
LATER = Peer("me", run=9)
"""This node in a later run, which took place before its data directory was restored from an older copy."""


def disconnects(effects: list[Effect]) -> list[tuple[int, CloseReason]]:
    return [(disconnect.link, disconnect.reason) for disconnect in effects_of(effects, Disconnect)]


def staged_meta(effects: list[Effect]) -> dict[str, int]:
    """Return the staged run id and lineage, by metadata key."""
    rows = [row for stage in effects_of(effects, Stage) for row in stage.rows if isinstance(row, MetaRow)]
    return {
        row.name: int.from_bytes(row.value, "big")
        for row in rows
        if row.name in (RUN_META_KEY, LINEAGE_META_KEY)
    }


# Choosing the next run id


def test_run_ids_increase_despite_wrong_clock() -> None:
    """A run id is the start time, or above the previous id if the clock is behind. Each run has a higher lineage."""
    disk = Disk()
    first = start_run(disk, EPOCH_MS)
    store = first.store_id
    assert first == RunIdentity(EPOCH_MS, 0, first.lineage, store)
    second = start_run(disk, EPOCH_MS + 7)
    assert second == RunIdentity(
        EPOCH_MS + 7, EPOCH_MS, second.lineage, store, previous_lineage=first.lineage
    )
    later = start_run(disk, 1)
    assert later == RunIdentity(
        later.run, EPOCH_MS + 7, later.lineage, store, previous_lineage=second.lineage
    )
    assert first.lineage < second.lineage < later.lineage
    assert later.run > EPOCH_MS + 7


@pytest.mark.parametrize("has_run", [True, False])
def test_identical_starts_with_wrong_clock_get_distinct_run_ids(has_run: bool) -> None:
    """With a wrong clock, run ids are randomized, because the directory may have been restored or recreated."""
    disk = Disk()
    if has_run:
        start_run(disk, EPOCH_MS)
    assert len({next_identity(disk, 30_000, Random(seed))[0].run for seed in range(50)}) == 50


def test_identity_is_reused_unless_stored() -> None:
    """`next_identity` returns rows that must be stored before use. Until then it can repeat the identity."""
    disk = Disk()
    first, rows = next_identity(disk, EPOCH_MS, Random(1))
    assert next_identity(disk, EPOCH_MS, Random(1))[0] == first
    assert rows[:3] == (
        meta_row(RUN_META_KEY, first.run),
        meta_row(LINEAGE_META_KEY, first.lineage),
        MetaRow(STORE_ID_META_KEY, first.store_id),
    )


# A peer with a stale run


def test_peer_with_stale_run_is_sent_its_newer_record() -> None:
    """A peer with an outdated run id is sent its own newer record and disconnected. Nothing else changes."""
    rig = linked(B)
    rig.drop_link(B)
    (disconnect,) = effects_of(effects := rig.link(OLD_B), Disconnect)
    assert (disconnect.link, disconnect.reason) == (rig.links["b"], CloseReason.STALE_RUN)
    assert disconnect.final_frame == rig.member(B).frame
    assert sent_messages(effects) == []
    assert (rig.member(B).run, rig.node.components.membership.dialer.links()) == (2_000, [])
    assert rig.receive(OLD_B, OLD_B.signed_record()) == []


def test_peer_with_stale_run_is_redialled() -> None:
    """A peer rejected for an outdated run id restarts, and is redialled because it may be unable to dial out."""
    rig = linked(B)
    rig.drop_link(B)
    rig.link(OLD_B, dialled="b:1")
    assert dialled(rig.wait(rig.node.components.config.redial_max_s)) == [("b:1", B.node_id)]


def test_relayed_record_also_makes_older_run_stale() -> None:
    """A peer's run is rejected as stale even if its newer record was only relayed by another member."""
    rig = linked(C)
    rig.receive(C, B.signed_record())
    assert disconnects(rig.link(OLD_B)) == [(rig.links["b"], CloseReason.STALE_RUN)]


def test_peer_with_same_or_newer_run_is_accepted() -> None:
    """A peer may reconnect after losing its link or after restarting."""
    for peer in (B, Peer("b", run=3_000)):
        rig = linked(B)
        rig.drop_link(B)
        assert disconnects(rig.link(peer)) == []
        assert rig.node.components.membership.dialer.links() == [rig.links["b"]]


def test_peer_running_twice_is_rejected_as_clone() -> None:
    """An older run of a peer is a clone while the newer run is linked and active.

    Once the newer run is silent, the older one is only stale: it may be the same node after a restore.
    """
    rig = linked(B)
    link = rig.links["b"]
    rig.wait(1.0)
    (disconnect,) = effects_of(rig.link(OLD_B), Disconnect)
    assert (disconnect.link, disconnect.reason) == (rig.links["b"], CloseReason.CLONED)
    assert disconnect.proof == rig.member(B).frame[HEADER.size :]
    assert rig.node.components.membership.dialer.links() == [link]

    rig.wait(0.5)
    assert disconnects(rig.link(OLD_B)) == [(rig.links["b"], CloseReason.STALE_RUN)]


# This node with a stale run


def test_node_restarts_on_seeing_its_own_newer_run() -> None:
    """The node stores the newer run id before it restarts, so that its next run id is higher still."""
    rig = linked(B)
    effects = rig.receive(B, LATER.signed_record())
    assert (staged_meta(effects)[RUN_META_KEY], effects_of(effects, Restart)) == (LATER.run, [])
    assert len(effects_of(rig.commit(), Restart)) == 1
    identity = start_run(rig.disk, 1)
    assert identity.run > identity.previous_run == LATER.run
    assert identity.predecessor == 0  # that run may be a clone, which this one must not replace unchecked
    assert start_run(rig.disk, 1).predecessor == identity.run


def test_node_starts_new_lineage_on_seeing_its_own_newer_run() -> None:
    """A node that learns of its own newer run is an old copy, and switches to a new lineage (writer id).

    It has to switch now, because storing the newer run id hides the rollback from the next start. Its writes so far
    are rewritten, as peers may hold different entries with the same sequence numbers.
    """
    rig = linked(B)
    rig.handle(Put(None, "default", b"k", b"v"))
    first = rig.node.origin[1]
    rig.receive(B, LATER.signed_record())
    rig.commit()
    lineage = start_run(rig.disk, 1).previous_lineage
    assert lineage > first
    assert rig.disk.coverage()[rig.keys.node_id, lineage].head == 1
    entry = rig.node.queries.root_store.get("default", b"k", rig.now)
    assert isinstance(entry, Entry) and entry.lineage == lineage


def test_node_does_not_restart_if_newer_run_cannot_be_stored() -> None:
    """If storing the newer run id fails, the node keeps running until it receives the record again."""
    rig = linked(B)
    rig.receive(B, LATER.signed_record())
    assert effects_of(rig.fail(), Restart) == []
    rig.receive(B, LATER.signed_record())
    assert len(effects_of(rig.commit(), Restart)) == 1


def test_own_record_of_current_or_older_run_is_ignored() -> None:
    """A node routinely receives its own record, because peers send their whole member table."""
    rig = linked(B)
    for run in (RUN, RUN - 1):
        assert rig.receive(B, Peer("me", run=run).signed_record(incarnation=9)) == []


def test_forged_own_record_is_rejected() -> None:
    """A record of this node that it did not sign closes the link and changes nothing."""
    rig = linked(B)
    forged = LATER.signed_record()[:-1] + b"?"
    effects = rig.receive(B, forged)
    assert [fault for _, fault in disconnects(effects)] == [CloseReason.BAD_SIGNATURE]
    assert staged_meta(effects) == {}


def test_cloned_node_halts() -> None:
    """A proven clone halts permanently, because only the operator can decide which copy should run."""
    rig = linked(B)
    rig.drop_link(B, "another process has this key", CloseReason.CLONED, LATER.signed_record())
    (halt,) = effects_of(rig.commit(), Halt)
    assert halt.message == "this node's data directory is used twice: another process has this key"
    for fault in (None, *CloseReason):
        if fault is not CloseReason.CLONED:
            assert effects_of(linked_and_lost(fault), Halt) == []


def test_clone_claim_without_proof_is_ignored() -> None:
    """A node halts as a clone only if shown a later run's record signed with its own key.

    Otherwise one malicious member could stop all others.
    """
    own, forged = Peer("me", run=RUN).signed_record(), LATER.signed_record()[:-1] + b"?"
    for proof in (b"", b"\xc1", own, forged, B.signed_record()):
        assert effects_of(linked_and_lost(CloseReason.CLONED, proof), Halt) == []


def linked_and_lost(fault: CloseReason | None, proof: bytes = b"") -> list[Effect]:
    rig = linked(B)
    return rig.drop_link(B, "", fault, proof) + rig.commit()
