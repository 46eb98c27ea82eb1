"""Broken catch-ups, and members that end in one, harm nothing."""

import pytest

from peernode.protocol.replica.stand_ins import StandIns
from peernode.protocol.replica.uncovered_writes import UNCOVERED_WRITE_RECORD

from ..cluster.checks import require
from ..cluster.scripted import KEY, KEYSPACE, forget_uncovered_writes
from ..cluster.test_permanent_gaps import HOP_S, started, strand
from ..mutation import Seeded, caught_by, mutants_of, noop, scripts_of
from .simulation import InterruptedSwarm

RANDOM_RUNS = Seeded(lambda seed: InterruptedSwarm(seed).run(), range(24), first=(1,))


@pytest.mark.seeds(30, sample=1)
def test_random_interruptions(seed):
    """The survivors of a broken catch-up go on, and nothing is lost or revived if its sender returns."""
    InterruptedSwarm(seed).run()


def writer_returns_after_a_purge():
    """A write from a broken upload is deleted, and the delete is purged. Its holder restarts meanwhile."""
    cluster = started(3)
    holder, _, author = cluster.nodes
    strand(cluster, author, holder)
    cluster.delete(holder)
    cluster.advance(0.5)
    cluster.crash(holder)
    cluster.boot(holder)
    cluster.advance(3 * HOP_S)
    cluster.delete_and_purge(holder)
    require(holder.disk.get(KEYSPACE, KEY) is None, "the delete is not purged")
    cluster.boot(author)
    cluster.heal()
    cluster.advance(HOP_S)
    require(cluster.visible_values(KEY) == {None}, "R2: the deleted key is back")
    require(not holder.disk.records(UNCOVERED_WRITE_RECORD), "the write is still remembered")


@caught_by(writer_returns_after_a_purge, "R2")
def forgets_uncovered_writes(patch):
    """A write counts as seen only if the version vector covers it."""
    forget_uncovered_writes(patch)


@caught_by(RANDOM_RUNS, "R5|R6")
def announces_nothing(patch):
    """No version vector accounts for the entries that a missing writer has left."""
    patch.setattr(StandIns, "announce", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", scripts_of(MUTANTS))
def test_schedule_passes(script):
    """Each schedule that catches a mutant passes without it."""
    script()


@pytest.mark.rotating
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()
