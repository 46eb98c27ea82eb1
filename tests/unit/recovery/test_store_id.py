"""Tests of when a node's store id is kept or replaced, and when it is confirmed so that the node may vote."""

from collections.abc import Callable
from random import Random

import pytest
from msgspec.msgpack import encode

from peernode.protocol.commit.transaction import TXN_RECORD, AcceptorState, TxnHeader, TxnId, TxnRecord
from peernode.protocol.core.effects import Effect
from peernode.protocol.core.rows import MetaRow, RecordRow
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Put, Tick, Vouch
from peernode.protocol.lifecycle.known_peers import Join
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.outcomes import Done
from peernode.protocol.recovery.write_gate import (
    LOCATION_META_KEY,
    RUN_META_KEY,
    STORE_ID_META_KEY,
    RunIdentity,
    next_identity,
)
from peernode.protocol.replica.messages import Pull
from peernode.protocol.replica.version_vector import LINEAGE_META_KEY

from ...sim.cluster.fakes import Disk
from ..fixtures.node import Peer, Rig, outcomes, payloads

B, C = Peer("b"), Peer("c")
LAST_RUN, THIS_RUN, LINEAGE = 100, 200, 1
STORE = b"the store of old"


def disk_of_last_run(*peers: Peer) -> Disk:
    """Return the disk of a node that knew `peers` and wrote one entry."""
    rig = Rig(run=LAST_RUN, identity=RunIdentity(LAST_RUN, 0, LINEAGE, STORE)).start()
    for peer in peers:
        rig.join(peer)
    rig.handle(Put(None, "default", b"k", b"v"))
    rig.commit()
    return rig.disk


def restarted(*peers: Peer, stored: tuple[RecordRow, ...] = ()) -> Rig:
    """Return a restarted node that is linked to `peers` and also has the records `stored` on its disk."""
    disk = disk_of_last_run(*peers)
    disk.apply(stored)
    rig = Rig(
        disk=disk, identity=RunIdentity(THIS_RUN, LAST_RUN, LINEAGE + 1, STORE, previous_lineage=LINEAGE)
    ).start()
    for peer in peers:
        rig.link(peer)
    return rig


def pull(known_run: int = LAST_RUN, *known: tuple[int, int]) -> Pull:
    return Pull(1, [], known_run, list(known), None)


def has_same_store_id(rig: Rig) -> bool:
    return rig.node.components.write_gate.store_id == STORE and rig.disk.get_meta(STORE_ID_META_KEY) in (
        None,
        STORE,
    )


def announced_store_ids(effects: list[Effect]) -> list[bytes]:
    """Return the store ids in the member records that `effects` send."""
    records = payloads(effects, MemberRecord)
    return [record.store_id for record in records if isinstance(record, MemberRecord)]


# The store id is kept


def test_new_store_is_confirmed_immediately() -> None:
    """A new store has made no promises, so it needs no confirmation. The first member record carries its id."""
    rig = Rig(identity=RunIdentity(THIS_RUN, 0, LINEAGE, STORE)).start("seed:1")
    assert rig.node.components.write_gate.is_confirmed
    assert announced_store_ids(rig.link(B)) == [STORE]


def test_store_id_changes_only_once_after_disk_loss() -> None:
    """A new store keeps its id although peers know earlier runs, so reappointing it as a voter is permanent."""
    rig = Rig(identity=RunIdentity(THIS_RUN, 0, LINEAGE, STORE)).start("seed:1")
    rig.link(B)
    rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE + 1, 9))))
    assert (has_same_store_id(rig), rig.node.components.write_gate.is_confirmed) == (True, True)
    assert rig.node.origin[1] == LINEAGE


def test_restart_keeps_store_id_and_awaits_confirmation() -> None:
    """Only a peer that knew an earlier run of the node can confirm that its store is current."""
    rig = restarted(B, C)
    rig.receive(B, B.envelope(pull(0)))
    assert (has_same_store_id(rig), rig.node.components.write_gate.is_confirmed) == (True, False)
    rig.receive(C, C.envelope(pull(LAST_RUN, (LINEAGE, 1))))
    assert (has_same_store_id(rig), rig.node.components.write_gate.is_confirmed) == (True, True)


def test_a_cluster_of_one_confirms_itself() -> None:
    """A standalone node needs no confirmation, because no peer could have newer data."""
    rig = restarted()
    assert (has_same_store_id(rig), rig.node.components.write_gate.is_confirmed) == (True, True)


def test_isolated_start_keeps_store_id() -> None:
    """A node that starts without peers takes a new lineage (writer id) as a precaution, but not a new store id.

    Its promises are valid once a peer confirms the store.
    """
    rig = restarted(B)
    rig.drop_link(B)
    rig.handle(Put(None, "default", b"k", b"v"))
    rig.wait(rig.node.components.config.write_gate_s)
    assert rig.node.origin[1] != LINEAGE
    assert (has_same_store_id(rig), rig.node.components.write_gate.is_confirmed) == (True, False)
    rig.link(B)
    rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 1))))
    assert (has_same_store_id(rig), rig.node.components.write_gate.is_confirmed) == (True, True)


# The store id may change


def started_from_copy() -> tuple[Rig, RunIdentity]:
    """Return a node that knows B and was started on a copy of its data directory, and its identity."""
    disk = disk_of_last_run(B)
    disk.apply(
        (
            MetaRow(STORE_ID_META_KEY, STORE),
            MetaRow(LINEAGE_META_KEY, b"\1"),
            MetaRow(LOCATION_META_KEY, b"here"),
        )
    )
    disk.apply((MetaRow(RUN_META_KEY, LAST_RUN.to_bytes(8, "big")),))
    identity, rows = next_identity(disk, THIS_RUN, Random(1), b"there")
    disk.apply(rows)
    return Rig(disk=disk, identity=identity).start(), identity


def test_copy_has_new_store_id_until_vouched_for() -> None:
    """`Vouch` restores a moved directory's store id, and with it its promises. A second `Vouch` is an error."""
    rig, identity = started_from_copy()
    assert (identity.store_id != STORE, rig.node.components.write_gate.is_confirmed) == (True, True)
    assert announced_store_ids(rig.link(B))[0] == identity.store_id
    rig.handle(Vouch("first"))
    effects = rig.commit()
    assert (outcomes(effects), announced_store_ids(effects)) == ([Done()], [STORE])
    assert (rig.disk.get_meta(STORE_ID_META_KEY), rig.node.components.write_gate.is_confirmed) == (
        STORE,
        True,
    )
    (error,) = outcomes(rig.handle(Vouch("again")))
    assert isinstance(error, RequestError)


def test_stale_copy_cannot_be_vouched_for() -> None:
    """`Vouch` fails once a peer has shown that the copy lacks writes, and so may lack promises too."""
    rig, identity = started_from_copy()
    rig.link(B)
    rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 2))))
    rig.commit()
    assert rig.node.components.write_gate.store_id not in (STORE, identity.store_id)
    (error,) = outcomes(rig.handle(Vouch("late")))
    assert isinstance(error, RequestError) and error.code == "invalid"


def test_copy_stays_unvouched_after_restart() -> None:
    """A copy keeps its new store id across restarts. Otherwise a second start would make it a voter."""
    rig, identity = started_from_copy()
    again, _ = next_identity(rig.disk, THIS_RUN + 1, Random(2), b"there")
    assert (again.store_id, again.former, again.is_copy) == (identity.store_id, identity.former, False)
    assert again.former is not None and again.former.store_id == STORE


def test_copy_of_standalone_node_keeps_store_id() -> None:
    """A copy of a standalone node is trusted, because no peer could have newer data."""
    disk = disk_of_last_run()
    disk.apply((MetaRow(STORE_ID_META_KEY, STORE), MetaRow(LOCATION_META_KEY, b"here")))
    identity, rows = next_identity(disk, THIS_RUN, Random(1), b"there")
    disk.apply(rows)
    rig = Rig(disk=disk, identity=identity).start()
    assert (rig.node.components.write_gate.store_id, rig.disk.get_meta(STORE_ID_META_KEY)) == (STORE, STORE)


# The store id changes


CONTRADICTIONS: dict[str, Callable[[Rig], list[Effect]]] = {
    "a later entry": lambda rig: rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 2)))),
    "a later run": lambda rig: rig.receive(B, B.envelope(pull(LAST_RUN + 1, (LINEAGE, 1)))),
    "a record of a later run": lambda rig: rig.receive(B, Peer("me", THIS_RUN + 1).signed_record()),
}


@pytest.mark.parametrize("case", CONTRADICTIONS)
def test_stale_copy_gets_new_store_id(case: str) -> None:
    """The new store id is committed, and only then announced and confirmed."""
    rig = restarted(B, C)
    rig.commit()
    assert announced_store_ids(CONTRADICTIONS[case](rig)) == []
    store_id = rig.node.components.write_gate.store_id
    assert (store_id != STORE, rig.node.components.write_gate.is_confirmed) == (True, False)
    assert announced_store_ids(rig.commit()) == [store_id]
    assert rig.disk.get_meta(STORE_ID_META_KEY) == store_id
    assert rig.node.components.write_gate.is_confirmed


@pytest.mark.parametrize("case", CONTRADICTIONS)
@pytest.mark.parametrize("is_full", [False, True])
def test_votes_are_deleted_with_old_store_id(case: str, is_full: bool) -> None:
    """Old votes are deleted in the commit that changes the store id, as a restart could not identify them."""
    txid = TxnId(B.node_id, 1, 1)
    vote = TxnRecord(TxnHeader(txid, 1, None, [(1, 1)]), [[]], [AcceptorState(vote=True)])
    rig = restarted(B, C, stored=(RecordRow(TXN_RECORD, encode(txid), encode(vote)),))
    rig.commit()
    CONTRADICTIONS[case](rig)
    if is_full:
        rig.fail()
        assert rig.disk.records(TXN_RECORD)
        rig.now_s += rig.node.components.config.redial_max_s + 0.1
        rig.handle(Tick())
    rig.commit()
    assert (rig.disk.get_meta(STORE_ID_META_KEY), rig.disk.records(TXN_RECORD)) == (
        rig.node.components.write_gate.store_id,
        {},
    )


def test_contradiction_overrides_earlier_confirmation() -> None:
    """A peer can prove a store stale even after an equally outdated peer has confirmed it."""
    rig = restarted(B, C)
    rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 1))))
    assert rig.node.components.write_gate.is_confirmed
    rig.receive(C, C.envelope(pull(LAST_RUN + 1, (LINEAGE, 1))))
    assert not rig.node.components.write_gate.is_confirmed
    assert not has_same_store_id(rig)


def test_stale_copy_is_detected_after_isolated_start() -> None:
    """A peer's knowledge of the previous lineage (writer id) exposes a stale copy that already uses a new one."""
    rig = restarted(B)
    rig.drop_link(B)
    rig.handle(Put(None, "default", b"k", b"v"))
    rig.wait(rig.node.components.config.write_gate_s)
    assert has_same_store_id(rig)
    rig.link(B)
    rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 2))))
    rig.commit()
    assert not has_same_store_id(rig)
    renewed = rig.node.components.write_gate.store_id
    rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 2))))
    assert rig.node.components.write_gate.store_id == renewed


def test_repeated_contradiction_changes_store_id_once() -> None:
    """When several peers report the same newer run, the store id and lineage change only once."""
    rig = restarted(B, C)
    rig.receive(B, B.envelope(pull(LAST_RUN + 1)))
    renewed = rig.node.components.write_gate.store_id, rig.node.origin
    rig.receive(C, C.envelope(pull(LAST_RUN + 1)))
    assert (rig.node.components.write_gate.store_id, rig.node.origin) == renewed


def test_copies_get_distinct_store_ids() -> None:
    """New store ids are random, so two copies of one data directory do not get the same id."""
    store_ids = set()
    for seed in range(3):
        rig = restarted(B)
        rig.node.components.write_gate._rng.seed(seed)
        rig.receive(B, B.envelope(pull(LAST_RUN + 1)))
        store_ids.add(rig.node.components.write_gate.store_id)
    assert len(store_ids) == 3


def test_full_disk_does_not_restore_old_store_id() -> None:
    """A new store id is unconfirmed until durable, and its commit is retried until the disk has space.

    It must be stored in this run, because the next start could not detect the stale copy.
    """
    rig = restarted(B)
    rig.commit()
    rig.receive(B, B.envelope(pull(LAST_RUN + 1)))
    store_id, lineage = rig.node.components.write_gate.store_id, rig.node.origin[1]
    assert announced_store_ids(rig.fail()) == []
    rig.handle(Join(("another:1",)))
    assert announced_store_ids(rig.commit()) == []
    assert (rig.disk.get_meta(STORE_ID_META_KEY), rig.node.components.write_gate.is_confirmed) == (
        None,
        False,
    )

    effects = rig.wait(rig.node.components.config.redial_max_s + 0.1)
    assert {*announced_store_ids(effects)} == {store_id}
    assert rig.node.components.write_gate.is_confirmed
    assert rig.disk.get_meta(STORE_ID_META_KEY) == store_id
    assert rig.disk.get_meta(LINEAGE_META_KEY) == lineage.to_bytes(8, "big")
