"""Broken catch-ups, and members that end in one, harm nothing."""

import pytest

from peernode.protocol.antientropy.pull_session import ResumePoints
from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.kv.conflicts.purge import PlaceholderScan
from peernode.protocol.kv.counters import layout
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.kv.counters.stranded import StrandedCounters
from peernode.protocol.kv.watcher import WatchCursor
from peernode.protocol.replica import gc_horizon, replica, uncovered_writes
from peernode.protocol.replica.gc_horizon import GcHorizons
from peernode.protocol.replica.stand_ins import StandIns
from peernode.protocol.replica.uncovered_writes import UncoveredWrites

from ..cluster.scripted import forget_uncovered_writes
from ..mutation import Seeded, caught_by, despite, mutants_of, noop, scripts_of, wrap
from . import schedules
from .simulation import InterruptedSwarm

RANDOM_RUNS = Seeded(lambda seed: InterruptedSwarm(seed).run(), range(24), first=(1,))


@pytest.mark.seeds(30, sample=1)
def test_random_interruptions(seed):
    """The survivors of a broken catch-up go on, and nothing is lost or revived if its sender returns."""
    InterruptedSwarm(seed).run()


@caught_by(schedules.writer_returns_after_a_purge, "R2")
def forgets_uncovered_writes(patch):
    """A write counts as seen only if the version vector covers it."""
    forget_uncovered_writes(patch)


@pytest.mark.long(except_for=["counter", "set"])
@pytest.mark.parametrize(
    "case",
    [
        ([schedules.ADD], schedules.DELETE),
        ([schedules.members(CollectionKind.SET, b"")], schedules.DELETE),
        ([schedules.members(CollectionKind.ZSET, b"1")], schedules.DELETE),
        ([schedules.SET, schedules.ADD], schedules.DELETE),
        ([schedules.ADD, schedules.SET], schedules.DELETE),
        ([schedules.ADD], schedules.DELETE, b"5", schedules.ADD),
    ],
    ids=["counter", "set", "sorted set", "incremented value", "overwritten counter", "unobserved increment"],
)
def test_a_returning_writer_revives_nothing(case):
    """Only the increments that the delete had not observed count."""
    schedules.upload_is_deleted_and_purged(*case)


def always_resumes(patch):
    """Every broken session resumes, as a long one does, or one with a member of version 0.4."""
    patch.setattr(ResumePoints, "is_outdated", noop)


def without_sources(patch):
    """No copy is recognized by its source. That of a counter which follows a lifted tombstone has none."""
    patch.setattr(gc_horizon, "_undoes_delete", noop)


@caught_by(despite(without_sources, schedules.counter_returns_after_a_purge), "R2")
def purges_stranded_counters(patch):
    """A counter's tombstone is purged although its author can bring the counter back."""
    patch.setattr(StrandedCounters, "_is_needed", lambda *_: False)


@caught_by(schedules.member_returns_after_a_purge, "R2")
def forgets_uncovered_members(patch):
    """The member of a collection counts as seen only if the version vector covers it."""
    forget_uncovered_writes(patch)


@caught_by(schedules.counter_is_lifted_after_its_delete, "R2")
def judges_copies_only_after_a_purge(patch):
    """Only a node with a GC horizon recognizes the lifted copy of a counter that it has deleted."""
    wrap(
        patch,
        GcHorizons,
        "was_superseded",
        lambda judge, self, *args: self.by_keyspace and judge(self, *args),
    )


@caught_by(schedules.uncovered_counter_is_lifted_after_its_delete, "R2")
def forgets_uncovered_counters(patch):
    """A counter counts as seen only if the version vector covers it."""
    patch.setattr(UncoveredWrites, "_remember", noop)


@caught_by(schedules.late_counter_is_rewritten_and_no_delete_is_replayed, "R2")
def takes_an_orphan_for_a_new_counter(patch):
    """Only a lifted copy of a counter is recognized by its source."""
    patch.setattr(uncovered_writes, "is_copy", lambda entry: entry.is_lifted)


@caught_by(schedules.late_counter_is_rewritten_and_its_holder_pulls_first, "R2|C1")
def orphan_beats_its_delete(patch):
    """The copy wins against the tombstone that answers it, like a counter that was created after a purge."""
    patch.setattr(gc_horizon, "is_copy", noop)


@caught_by(schedules.lifted_counter_is_lifted_again, "R2")
@caught_by(schedules.lifted_counter_is_lifted_again_after_the_purge, "R2")
def refutes_only_one_copy(patch):
    """A lifted copy is recognized only while the key holds the client's own delete."""
    patch.setattr(gc_horizon, "_undoes_delete", lambda _, current: current and current.is_deleted_counter)


@caught_by(despite(without_sources, schedules.lifted_counter_is_rewritten_after_its_delete), "R2")
def deletes_lifted_counters_by_rank(patch):
    """The delete of a lifted counter is a refresh of it, which ranks no higher than a copy."""

    def deleted_fields(original, counter):
        return (*original(counter)[:2], counter.refreshes)

    wrap(patch, layout, "deleted_fields", deleted_fields)
    patch.setattr(replica, "LIFTED_REFRESH_STEP", 1)


@caught_by(schedules.purged_row_is_gossiped_late, "C1|S5")
@caught_by(schedules.purged_row_is_relayed_late, "C1|S5")
def merges_late_counter_rows(patch):
    """A reset row keeps its dot after a purge, although it loses against the purged one on other nodes."""
    patch.setattr(gc_horizon, "is_original_reset", noop)


def without_original_dots(patch):
    """An increment row that was rewritten as an orphan does not name its author."""
    patch.setattr(CounterReset, "_original_dot", lambda _, row: (row.origin, row.seq))


@caught_by(despite(always_resumes, schedules.stray_increment_is_rewritten), "C1|S5")
def takes_the_rewriter_for_the_author(patch):
    """The node that has rewritten an increment row as an orphan deletes it like one of its own."""
    without_original_dots(patch)


@caught_by(despite(without_original_dots, schedules.stray_increment_is_rewritten), "C1|S5")
def resumes_past_purged_rows(patch):
    """A short session resumes although rows that it has brought were purged since."""
    always_resumes(patch)


@caught_by(schedules.uncovered_increment_expires, "C1|S5")
def deletes_uncovered_increments(patch):
    """Any node deletes an increment row that has no reset row."""
    wrap(
        patch,
        CounterReset,
        "_is_left_to_author",
        lambda judge, self, share: share.reset and judge(self, share),
    )


@caught_by(schedules.reset_rows_are_stranded, "R2")
def restores_increments_under_an_orphan(patch):
    """An increment without a reset row counts as concurrent, although the reset may be stranded."""
    patch.setattr(CounterReset, "_undelivered_origin", noop)


@pytest.mark.parametrize("value", [b"text", b" 7"])
def test_a_stranded_set_hides_earlier_increments(value):
    """A value that is not stored as a counter replaces the increments, even if its reset rows never arrive."""
    schedules.reset_rows_are_stranded(value)


@caught_by(schedules.lifted_value_is_refreshed_and_rewritten, "R2")
def refreshes_tie_with_rewrites(patch):
    """The TTL refresh of a lifted entry ranks no higher than a copy of that entry."""
    patch.setattr(replica, "LIFTED_REFRESH_STEP", 1)


def without_placeholder_scan(patch):
    """The periodic scan, which would delete the placeholder much later, does not run."""
    patch.setattr(PlaceholderScan, "step", lambda *_: True)


@caught_by(
    despite(
        without_placeholder_scan, despite(always_resumes, schedules.version_is_skipped_by_a_resumed_session)
    ),
    "G3",
)
def accepts_manifests_despite_unseen_versions(patch):
    """Only an entry of an `lww` keyspace holds up a manifest whose sender does not cover it."""
    patch.setattr(Reconciler, "_may_be_deleted", lambda _, *args: gc_horizon.is_before_horizon(*args))


@caught_by(despite(without_placeholder_scan, schedules.placeholder_is_sent_to_another_node), "G3")
def keeps_late_placeholders(patch):
    """The placeholder of a purged version stays on a node that receives it again, while others only cover it."""
    forget_uncovered_writes(patch)


@caught_by(schedules.watch_moves_to_another_survivor, "R6")
def watch_token_names_the_gap(patch):
    """A watch token requires a head that only the missing writer could supply."""
    patch.setattr(WatchCursor, "for_token", lambda self, _: self)


@caught_by(RANDOM_RUNS, "R5|R6")
def announces_nothing(patch):
    """No version vector accounts for the entries that a missing writer has left."""
    patch.setattr(StandIns, "announce", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", [*scripts_of(MUTANTS), schedules.late_counter_is_rewritten_as_an_orphan])
def test_schedule_passes(script):
    """Each schedule that catches a mutant passes without it."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()
