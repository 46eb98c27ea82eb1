"""Keyspaces with voters purge their tombstones and idle locks, and no client can tell."""

import pytest

from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.commit import lock_record
from peernode.protocol.commit.closing import Closing
from peernode.protocol.commit.idle_locks import IdleLockSweeper
from peernode.protocol.commit.known_commits import KnownCommits
from peernode.protocol.commit.messages import ReadResponse
from peernode.protocol.commit.reads.quorum_read import GroupRead
from peernode.protocol.commit.reconfig import state_transfer
from peernode.protocol.commit.replica_adapter import ReplicaAdapter
from peernode.protocol.features.primaries.forwarding import WriteRouter
from peernode.protocol.gc.voted_tombstones import VotedTombstones
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.replica import merge, replica
from peernode.protocol.replica.floors import Floors

from ..mutation import caught_by, during, mutants_of, noop, wrap
from ..slow_disks import PATHS, choose_disks, count_paths
from .scenarios import (
    PURGE_SCENARIOS,
    acquisition_stalls,
    clocks_jump_ahead,
    damaged_voter_meets_stale_one,
    delete_and_purge,
    floor_rises_during_a_sync,
    formed,
    forwarded_write_is_repeated,
    outcome_is_in_doubt,
    prepare_is_delayed,
    row_is_lost,
    stale_member_meets_the_witness_first,
    stale_voter_meets_purged_one,
    voters_are_replaced_by_force,
    witness_has_missed_a_delete,
    witness_has_the_only_other_copy,
    write,
)
from .simulation import LAYOUTS, FloorSwarm
from .unnoticed_losses import LOSS_SCENARIOS, let_floors_win

SCENARIOS = PURGE_SCENARIOS | LOSS_SCENARIOS


@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS)
def test_scenario(scenario):
    """Each scripted schedule keeps all invariants."""
    scenario()


@pytest.mark.seeds(8 * len(LAYOUTS), sample=3)
def test_random_faults(seed):
    """All invariants hold under long absences, restores, changes of voters, crashes and full disks."""
    swarm = FloorSwarm(seed)
    choose_disks(seed, swarm.hosts.values())
    swarm.run()


def test_slow_disks_enter_every_path(monkeypatch):
    """In this run with unequal disks, the invariants judge each rule for slow disks and distant voters."""
    paths = count_paths(monkeypatch)
    test_random_faults(3)
    assert paths.keys() == PATHS


@caught_by(stale_voter_meets_purged_one, "Q1")
def absent_keys_have_no_timestamp(patch):
    """A voter reads and votes as if a purged key had never been written."""
    init = ReplicaAdapter.__init__

    class Zero:
        def __init__(self, floors):
            self.__dict__ |= {it: getattr(floors, it) for it in ("raise_to", "reached", "closed", "close")}

        def of(self, keyspace):
            return 0

    patch.setattr(
        ReplicaAdapter,
        "__init__",
        lambda it, *args: init(it, *args) or setattr(it, "floors", Zero(it.floors)),
    )


@caught_by(SCENARIOS["unseen copy"], "Q1|Q5|C1")
def merges_below_the_floor(patch):
    """An old value for an absent key is stored."""
    patch.setattr(Floors, "covers", lambda *_: False)


@caught_by(SCENARIOS["unseen copy"], "Q1|Q5|C1")
def keeps_unseen_copies(patch):
    """A manifest is applied although its sender has not seen an old value."""
    patch.setattr(Reconciler, "_first_unseen", noop)


@caught_by(SCENARIOS["copy before the removals"], "Q1|Q5|C1")
def takes_a_copy_for_a_refresh(patch):
    """A copy counts as seen by a manifest's sender if another copy of that commit does."""
    during(patch, Reconciler, "on_compared", Keyspaces, "has_voters", lambda *_: False)


@caught_by(SCENARIOS["copy during the removals"], "Q1|Q5|C1")
def replaces_what_a_manifest_removes(patch):
    """A copy replaces a value that is about to be removed, and so escapes the removal."""
    during(patch, Floors, "covers", Floors, "reached", Floors.of)


@caught_by(outcome_is_in_doubt, "Q2|C1")
def closes_while_in_doubt(patch):
    """A voter confirms a closed timestamp although an earlier YES vote is undecided."""
    patch.setattr(Closing, "_is_in_doubt", lambda *_: False)


@caught_by(prepare_is_delayed, "Q2|Q5|C1")
def votes_below_the_floor(patch):
    """A voter relies on the rule for late transactions instead of its promise."""
    patch.setattr(Floors, "closed", lambda *_: 0)


@caught_by(SCENARIOS["delayed prepare, new voters"], "Q2|Q5|C1")
def new_voters_promise_nothing(patch):
    """The state transfer leaves out the closed timestamp."""
    response = state_transfer.StateResponse
    patch.setattr(state_transfer, "StateResponse", lambda *args, **it: response(*args, **it | {"closed": 0}))


@caught_by(voters_are_replaced_by_force, "Q2")
def floors_outlive_a_forced_change(patch):
    """The floor of voters that were replaced by force is not capped."""
    patch.setattr(Floors, "capped", lambda _, floor: floor.timestamp)


@caught_by(voters_are_replaced_by_force, "Q2")
def discards_before_it_knows_the_voters(patch):
    """A node covers the rows that its floor discards in the session that tells it of a forced change."""
    patch.setattr(Floors, "may_be_too_high", lambda *_: False)


@caught_by(floor_rises_during_a_sync, "Q1|Q5|C1")
def purges_ahead_of_a_manifest(patch):
    """A tombstone is purged that a running session needs, because its manifest has an earlier floor."""
    patch.setattr(SyncSender, "_is_below", lambda *_: True)


@caught_by(row_is_lost, "Q5")
def repair_obeys_the_floor(patch):
    """A repair discards the rows that a disk has lost."""
    patch.setattr(replica, "choose_winners", lambda *args: merge.choose_winners(*args[:3], False))


@caught_by(damaged_voter_meets_stale_one, "Q1|Q2")
def vouches_for_vanished_rows(patch):
    """A voter that knows of a loss reports absent keys as deleted."""
    patch.setattr(ReplicaAdapter, "_may_be_lost", lambda *_: False)


@caught_by(damaged_voter_meets_stale_one, "Q2")
def lists_a_damaged_store(patch):
    """A node that knows of a loss sends a manifest."""
    patch.setattr(SyncSender, "_withholds", lambda *_: False)


@caught_by(SCENARIOS["unnoticed loss"], "Q1|Q2")
def floor_beats_an_intact_row(patch):
    """A floor wins a read although the holder of a value has reached it too, and that voter accepts the result."""
    let_floors_win(patch)
    votes_for_a_false_absence(patch)


@caught_by(SCENARIOS["unnoticed loss"], "Q1|Q2")
def voters_keep_their_own_floors(patch):
    """A voter that closes a timestamp for another node does not raise its own floor."""
    during(patch, Closing, "on_request", Closing, "begin", noop)


@caught_by(SCENARIOS["unnoticed loss, witness"], "Q1|Q2")
def first_majority_settles_a_dispute(patch):
    """A floor beats a value without waiting for the remaining voters."""
    wrap(patch, GroupRead, "newest", lambda newest, *args: (newest(*args)[0], False))


@caught_by(SCENARIOS["unnoticed loss, old coordinator"], "Q2")
def votes_for_a_false_absence(patch):
    """A voter accepts any base above the timestamp of its value."""
    patch.setattr(KnownCommits, "refutes_absence", lambda *_: False)


@caught_by(SCENARIOS["unnoticed loss, manifest"], "Q2")
def manifest_beats_an_intact_row(patch):
    """A manifest removes a value although its receiver has missed no delete in that keyspace."""
    during(patch, Reconciler, "_floor_explains", Floors, "reached", lambda *_: 0)


@caught_by(SCENARIOS["half a manifest"], "Q1|C1")
def reaches_a_floor_before_the_removals(patch):
    """A voter vouches for its values as soon as it has adopted the floor of a manifest."""
    wrap(patch, Floors, "raise_to", lambda raise_to, *args, **_: raise_to(*args))


@caught_by(stale_member_meets_the_witness_first, "Q1|Q5|C1")
def witness_passes_over_purged_deletes(patch):
    """A witness lets a member cover deletes that it can no longer send."""
    patch.setattr(SyncSender, "_is_forced_voter", lambda *_: True)


@caught_by(witness_has_the_only_other_copy, "Q1")
def witness_purges_at_once(patch):
    """A witness purges a tombstone that a full voter lacks."""
    patch.setattr(VotedTombstones, "is_needed", lambda *_: False)


@caught_by(SCENARIOS["late witness, read"], "Q1")
def combines_any_responses(patch):
    """A reader combines a witness's response with one that precedes the witness's purge."""
    patch.setattr(
        "peernode.protocol.commit.voter.ReadResponse",
        lambda *fields: ReadResponse(*fields[:3], False, *fields[4:]),
    )


@caught_by(SCENARIOS["late witness, swap"], "Q1")
def witness_closes_nothing(patch):
    """A witness votes on a transaction that began before its purge."""
    patch.setattr(VotedTombstones, "on_purged", lambda *_: None)


@caught_by(witness_has_missed_a_delete, "Q1")
def witness_counts_as_complete(patch):
    """The state of an active witness suffices for a new voter."""
    patch.setattr(ReplicaAdapter, "purges_tombstones", lambda *_: False)


@caught_by(forwarded_write_is_repeated, "Q1")
def executes_every_copy(patch):
    """A primary does not recognize a forwarded write that it has refused before."""
    end = WriteRouter.end_turn
    patch.setattr(WriteRouter, "end_turn", lambda it, turn: (it._received.clear(), end(it, turn)))


@caught_by(acquisition_stalls, "Q4")
def grants_stale_tokens(patch):
    """A token is granted however long ago it was chosen."""
    patch.setattr(lock_record, "is_fence_fresh", lambda *_: True)


@caught_by(clocks_jump_ahead, "Q4")
def trusts_the_wall_clock(patch):
    """A lock is deleted as soon as the wall clock says that it has expired."""
    is_idle = IdleLockSweeper._is_idle
    patch.setattr(
        IdleLockSweeper, "_is_idle", lambda it, entry, ms, now_s: is_idle(it, entry, ms, now_s * 1000)
    )


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()


def test_a_manifest_that_outlasts_its_link_is_no_evidence_about_linked_peers(monkeypatch):
    """A node without links cannot tell whether a member has the rest of an unfinished sync."""
    swarm = formed("v v v")
    one, two, stale = swarm.hosts.values()
    write(swarm, one, b"k", b"old")
    swarm.crash(stale)
    delete_and_purge(swarm, b"k", one, two)
    with monkeypatch.context() as patch:
        patch.setattr(Reconciler, "_find_unlisted", noop)
        swarm.boot(stale)
        receiver = stale.node.components.sync_receiver
        swarm.until(lambda: receiver.reconciler._active, 10.0, "no manifest arrives")
        swarm.crash(one)
        swarm.crash(two)
        swarm.until(lambda: not receiver.peers.links, 30.0, "the links stay")
    swarm.until(lambda: (swarm.data, b"k") not in stale.disk.entries, 5.0, "the manifest is not applied")
    swarm.advance(1.0)
    assert not receiver.have_peers_nothing_of({})
