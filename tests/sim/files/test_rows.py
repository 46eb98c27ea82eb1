"""No deleted row returns from a `sql sync` that was killed, or has received only half of a sync."""

from operator import attrgetter

import msgpack
import pytest

from peernode.bridges import forgotten_deletes
from peernode.bridges.forgotten_deletes import HORIZON_KEY, ForgottenDeletes, KnownVersion
from peernode.bridges.sql_sync.backend import pack_record, unpack_record
from peernode.bridges.sql_sync.row_versions import FIRST, RowRecord
from peernode.bridges.versions import WonConflict

from ..mutation import caught_by, mutants_of, wrap
from .rows import NAMES, play, simulation_in
from .simulation import in_new_home

pytestmark = pytest.mark.fast

RETURNED = "deleted rows have returned"
BEFORE_THE_WRITE, AFTER_THE_WRITE = 1, 2


def kill_before_the_delete(home, name, then):
    """A row is sent but not recorded, and its delete is forgotten."""
    with simulation_in(home) as simulation:
        away = simulation.away
        away.edit(name)
        away.run_bridge(AFTER_THE_WRITE)
        simulation.leave()
        simulation.change("delete", name)
        simulation.forget(purges=True)
        if then == "created again":
            simulation.change("edit", name)
        elif then == "skip":
            skip_after(simulation, without_horizon, has_tombstones=True)
        simulation.end()


def skip_after(simulation, select, *, has_tombstones=False):
    """Break a sync of the absent machine, run `sync skip`, and run its bridge."""
    simulation.away.replica.sync(simulation.hub.replica, select, has_tombstones=has_tombstones)
    simulation.away.replica.is_half_synced = False
    simulation.run_away()


def without_horizon(rows):
    return [it for it in rows if not it[0].startswith(HORIZON_KEY)]


def forgotten_version_wins_after_a_skip(home, winner, purges, skips_again):
    """A row is deleted, forgotten and created again. Under the policy `first`, the old row or its delete wins.

    The removal of the winner then arrives, with the horizon or without it.
    """
    with simulation_in(home, policy=FIRST) as simulation:
        simulation.change("delete", "a")
        if winner == "delete":
            skip_after(simulation, list)
        simulation.forget(purges=purges)
        simulation.change("edit", "a")
        mark = simulation.hub.rows["a"]
        skip_after(simulation, lambda rows: without_horizon(rows)[-1:])
        assert simulation.away.rows.get("a") != mark
        if skips_again:
            skip_after(simulation, without_horizon, has_tombstones=True)
        assert simulation.end().get("a") == mark, "the new row was replaced"


def deleted_row_beats_a_concurrent_edit(home):
    """Only the absent machine sees a real conflict. The others delete its winner and forget that."""
    with simulation_in(home) as simulation:
        mark = simulation.away.edit("a")
        simulation.change("edit", "a")
        simulation.away.replica.sync(simulation.hub.replica)
        simulation.run_away()
        simulation.run_away()
        assert simulation.away.rows["a"] != mark
        simulation.change("delete", "a")
        simulation.forget(purges=False)
        simulation.end()


def ancestor_outlasts_the_deleted_row(home):
    """A sync removes the last version of a deleted row, and is skipped before it has removed the one before."""
    with simulation_in(home) as simulation:
        replica = simulation.away.replica
        simulation.change("edit", "a")
        simulation.settle(*simulation.machines)
        last = max(replica.writes.values())
        simulation.change("delete", "a")
        simulation.forget(purges=True)
        replica._remove([last])
        skip_after(simulation, list)
        simulation.end()


@pytest.mark.parametrize("name", ["a", "new"])
@pytest.mark.parametrize("then", ["sync", "skip", "created again"])
def test_a_kill_brings_no_deleted_row_back(tmp_path, name, then):
    """The bridge knows that it may have sent the row."""
    kill_before_the_delete(tmp_path, name, then)


def test_a_row_that_was_not_sent_before_a_kill_is_sent_later(tmp_path):
    """No delete has been forgotten, so none can have followed the attempt."""
    with simulation_in(tmp_path) as simulation:
        mark = simulation.away.edit("new")
        simulation.away.run_bridge(BEFORE_THE_WRITE)
        assert mark not in simulation.away.sent
        assert simulation.settle(*simulation.machines)["new"] == mark


@pytest.mark.parametrize("winner", ["row", "delete"])
@pytest.mark.parametrize("purges", [False, True])
@pytest.mark.parametrize("skips_again", [False, True])
def test_the_forgotten_winner_of_a_false_conflict_is_not_sent_again(tmp_path, winner, purges, skips_again):
    """When its removal arrives, the keyspace looks as if it had been restored to the loser."""
    forgotten_version_wins_after_a_skip(tmp_path, winner, purges, skips_again)


def test_the_deleted_winner_of_a_real_conflict_is_not_sent_again(tmp_path):
    """That takes no broken sync."""
    deleted_row_beats_a_concurrent_edit(tmp_path)


def test_a_deleted_row_is_not_sent_again_over_its_ancestor(tmp_path):
    """The daemon cannot explain the removal, so it was no restore."""
    ancestor_outlasts_the_deleted_row(tmp_path)


def test_a_record_of_a_conflict_survives_a_downgrade():
    """It has the eight fields of version 0.4, and a conflict that this version has carried over is ignored."""
    record = RowRecord("both", earlier_checksums=(7,), conflict=WonConflict("winner", (b"loser",)))
    assert unpack_record(pack_record(record)) == record
    _, *fields = msgpack.unpackb(pack_record(record))
    assert len(fields) == 7
    assert unpack_record(msgpack.packb(["later", *fields])) == RowRecord("later", earlier_checksums=(7,))


@pytest.mark.seeds(200, sample=10, fast=3)
def test_no_deleted_row_returns_after_an_absence(tmp_path, seed):
    """Tables converge, no edit is lost and no deleted row returns, wherever bridges die and syncs break."""
    play(tmp_path, seed)


@caught_by(in_new_home(kill_before_the_delete, "a", "sync"), RETURNED)
@caught_by(in_new_home(kill_before_the_delete, "new", "sync"), RETURNED)
def repeats_an_interrupted_send_of_a_row(patch):
    """A send of which the keyspace shows no trace has always failed."""
    patch.setattr(RowRecord, "unconfirmed_send_ms", lambda *_: 0)


@caught_by(in_new_home(kill_before_the_delete, "new", "skip"), RETURNED)
def trusts_the_horizon_after_a_skip(patch):
    """The local horizon counts as the cluster's, although a member's writes are missing."""
    patch.setattr(forgotten_deletes, "has_all_writes", lambda _: True)


@caught_by(in_new_home(forgotten_version_wins_after_a_skip, "row", False, False), RETURNED)
@caught_by(
    in_new_home(forgotten_version_wins_after_a_skip, "delete", False, False), "the new row was replaced"
)
@caught_by(in_new_home(deleted_row_beats_a_concurrent_edit), RETURNED)
def takes_a_loser_for_an_ancestor(patch):
    """The loser of a conflict proves, as an ancestor does, that no delete has followed the winner."""
    wrap(
        patch,
        forgotten_deletes,
        "_lacks",
        lambda lacks, stored, it: lacks(stored, it._replace(conflict=None)),
    )


@caught_by(in_new_home(forgotten_version_wins_after_a_skip, "row", False, True), RETURNED)
def asks_about_the_whole_conflict(patch):
    """The daemon is asked what has replaced all siblings, although only the winner is gone."""
    patch.setattr(KnownVersion, "own_context", property(attrgetter("context")))


@caught_by(in_new_home(ancestor_outlasts_the_deleted_row), RETURNED)
def takes_an_ancestor_for_a_restore(patch):
    """A version is sent again whenever the keyspace has one that it lists as obsolete."""

    def explain(original, deletes, stored, _, missing):
        return original(deletes, stored, missing, missing)

    wrap(patch, ForgottenDeletes, "_explain", explain)


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("first_change", ["edit", "delete"])
def test_unlogged_edit_after_an_unrecorded_send_is_kept(tmp_path, first_change, is_replaced):
    """The bridge is killed after it has sent a change, and the row is then written without the triggers."""
    with simulation_in(tmp_path) as simulation:
        away, name = simulation.away, NAMES[0]
        getattr(away, first_change)(name)
        away.run_bridge(AFTER_THE_WRITE if first_change == "edit" else 1)
        ((last,),) = away.backend.run("SELECT max(n) FROM _pn_log")
        away.edit(name)
        away.backend.run("DELETE FROM _pn_log WHERE n > ?", last)
        if is_replaced:
            simulation.leave()
            simulation.change("edit", name)
        simulation.end()
