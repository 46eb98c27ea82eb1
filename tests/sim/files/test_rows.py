"""No deleted row returns from a `sql sync` that was killed, or has received only half of a sync."""

import pytest

from peernode.bridges import forgotten_deletes
from peernode.bridges.forgotten_deletes import ForgottenDeletes
from peernode.bridges.sql_sync.row_versions import FIRST, RowRecord

from ..mutation import caught_by, mutants_of, wrap
from .rows import play, simulation_in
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
            away.replica.sync(
                simulation.hub.replica,
                lambda rows: [it for it in rows if it[0][:1] != b"/"],
                has_tombstones=True,
            )
            away.replica.is_half_synced = False
            simulation.run_away()
        simulation.end()


def deleted_row_wins_after_a_skip(home):
    """A row is deleted, purged and created again. Under the policy `first`, it beats its successor for a while."""
    with simulation_in(home, policy=FIRST) as simulation:
        simulation.change("delete", "a")
        simulation.forget(purges=True)
        simulation.change("edit", "a")
        simulation.away.replica.sync(simulation.hub.replica, list)
        simulation.away.replica.is_half_synced = False
        simulation.run_away()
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


def test_a_deleted_row_that_won_a_false_conflict_is_not_sent_again(tmp_path):
    """When its removal arrives, the keyspace looks as if it had been restored to the loser."""
    deleted_row_wins_after_a_skip(tmp_path)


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


@caught_by(in_new_home(deleted_row_wins_after_a_skip), RETURNED)
def takes_an_ancestor_for_a_restore(patch):
    """A version is sent again whenever the keyspace has one that it lists as obsolete."""

    def explain(original, deletes, stored, _, missing):
        return original(deletes, stored, missing, missing)

    wrap(patch, ForgottenDeletes, "_explain", explain)


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
