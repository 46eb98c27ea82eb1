"""Backups in the commit model, and the mutants that prove its checks. The invariants are in backups.py."""

from collections import Counter

import pytest
from msgspec.structs import replace

from peernode.protocol.commit.cuts import rounds
from peernode.protocol.commit.cuts.holds import VoteHolds
from peernode.protocol.commit.cuts.reports import Reporter
from peernode.protocol.commit.cuts.rounds import Rounds
from peernode.protocol.commit.cuts.taker import CutTaker
from peernode.protocol.commit.outbox import StepOutbox

from ..mutation import Seeded, after_init, caught_by, during, mutants_of, noop, wrap
from . import backup_scripts as scripts
from .backups import run_with_backups

FIXED_RUNS = 10


def test_backups_are_snapshots_and_most_are_whole() -> None:
    """No run violates an invariant, and the check of backups is not satisfied by leaving keyspaces out."""
    results = sum(map(run_with_backups, range(FIXED_RUNS)), Counter[str]())
    assert results["whole"] > 4 * results["partial"], results


@pytest.mark.seeds(400, sample=4, fast=1)
def test_backups_are_snapshots_in_further_runs(seed: int) -> None:
    """No run beyond the fixed ones violates an invariant."""
    run_with_backups(FIXED_RUNS + seed)


@pytest.mark.parametrize("script", scripts.SCRIPTS, ids=lambda script: script.__name__)
def test_backup_is_a_snapshot_after_a_race(script) -> None:
    """The races that random runs rarely meet only make the node try again."""
    script()


def random_faults(*first: int) -> Seeded:
    return Seeded(run_with_backups, range(300), first)


def change_reports(patch, **fields) -> None:
    wrap(
        patch, Rounds, "on_report", lambda original, *args: original(*args[:-1], replace(args[-1], **fields))
    )


@caught_by(random_faults(5), "B1")
def reports_while_in_doubt(patch):
    """A voter reports without waiting for the outcomes of its YES votes."""
    patch.setattr(Reporter, "_in_doubt", lambda *_: set())


@caught_by(random_faults(1), "B1")
def one_report_is_enough(patch):
    """The report of any voter stands for its group."""
    patch.setattr(rounds, "majority", lambda _: 1)


@caught_by(random_faults(7), "B1")
def ignores_reported_heads(patch):
    """The node pins its replica without catching up with the voters."""
    change_reports(patch, heads=[])


@caught_by(random_faults(29), "B1")
def ignores_reported_values(patch):
    """The node ignores the values that a voter's version vector does not cover."""
    change_reports(patch, values=[])


@caught_by(scripts.commit_before_the_pin, "B1")
def trusts_the_hold(patch):
    """A cut is accepted although a voter has voted YES since its report."""
    change_reports(patch, mark=(0, 0))


@caught_by(scripts.lost_confirmation, "B1")
def skips_confirmation(patch):
    """A cut is accepted although too few voters have confirmed it."""
    patch.setattr(CutTaker, "_on_released", lambda self, turn, _: self._on_done(turn))


@caught_by(scripts.voters_are_replaced, "B1")
def replaced_voter_reports(patch):
    """A voter reports for an epoch that has ended."""
    patch.setattr(
        Reporter, "_is_current_voter", lambda self, group: self._voter_config.is_active_voter(group)
    )


@caught_by(random_faults(24), "B1")
def new_voter_reports_early(patch):
    """A new voter reports before it has the state of the old ones."""

    def is_current_voter(self, group):
        return (
            self._voter_config.is_configured_voter(group) and self._voter_config.epoch(group[0]) == group[1]
        )

    patch.setattr(Reporter, "_is_current_voter", is_current_voter)


@caught_by(scripts.restart_before_the_pin, "B1")
def mark_omits_the_run(patch):
    """A restarted voter confirms a cut, because it counts its votes from 0 again."""

    def on_report(original, self, turn, sender, step):
        original(self, turn, sender, replace(step, mark=(0, step.mark[1])))

    wrap(patch, Rounds, "on_report", on_report)


@caught_by(scripts.reported_values_are_lost, "B1")
def round_survives_failed_commit(patch):
    """A report still counts after a full disk has lost its values."""
    patch.setattr(Rounds, "on_commit_failed", noop)


@caught_by(scripts.outcome_is_lost, "B1")
def request_survives_failed_commit(patch):
    """A voter reports although a full disk has put a transaction in doubt again."""
    patch.setattr(Reporter, "on_commit_failed", noop)


@caught_by(scripts.reported_entries_are_lost, "B1")
def reports_before_the_disk(patch):
    """A voter reports entries that it can still lose."""
    during(patch, Reporter, "_send", StepOutbox, "send_when_durable", StepOutbox.send)


@caught_by(scripts.reports_reach_a_later_run, "B1")
def round_id_omits_the_run(patch):
    """A restarted node numbers its rounds as before, and so accepts reports from before the restart."""
    after_init(patch, Rounds, lambda self: setattr(self, "_run", 0))


@caught_by(scripts.another_majority_confirms, "B1")
def any_voter_confirms(patch):
    """A voter confirms a cut although it was not in the majority that had reported."""

    def on_report(original, self, turn, sender, step):
        if (current := self._running.get(step.round_id)) and current.confirms is not None:
            current.confirms[step.voter_group].setdefault(sender, step.mark)
        original(self, turn, sender, step)

    wrap(patch, Rounds, "on_report", on_report)


@caught_by(random_faults(3), "B3")
def holds_until_released(patch):
    """A hold outlasts a node that has crashed."""
    patch.setattr(VoteHolds, "is_held", lambda self, keyspace, _: keyspace in self._holders)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()
