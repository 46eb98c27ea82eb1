"""Broken catch-ups, and members that end in one, harm nothing."""

import pytest

from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.inputs import Delete, Increment, Put, WaitForHeads, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.counters.stranded import StrandedCounters
from peernode.protocol.kv.watcher import WatchCursor
from peernode.protocol.outcomes import Done
from peernode.protocol.replica.stand_ins import StandIns
from peernode.protocol.replica.uncovered_writes import UNCOVERED_WRITE_RECORD

from ..cluster.checks import require
from ..cluster.scripted import KEY, KEYSPACE, forget_uncovered_writes, pull_session
from ..cluster.test_permanent_gaps import HOP_S, started, strand
from ..mutation import Seeded, caught_by, mutants_of, noop, scripts_of
from .clients import ignore, watch_token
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


def upload_is_deleted_and_purged(write, delete, expected=None, later=None):
    """The author returns after the purge of what it had uploaded. `later` is a write that it did not upload."""
    cluster = started(3)
    holder, _, author = cluster.nodes
    break_upload(cluster, write)
    if later is not None:
        cluster.handle(author, later)
        cluster.advance(0.3)
    cluster.crash(author)
    cluster.handle(holder, delete)
    cluster.advance(4 * HOP_S)
    cluster.delete_and_purge(holder)
    require(cluster.visible_values() == {None}, "the key is not deleted")
    cluster.boot(author)
    cluster.heal()
    cluster.advance(2 * HOP_S)
    require(cluster.visible_values() == {expected}, f"R2: the key holds {cluster.visible_values()}")
    for host in cluster.nodes if expected is None else ():
        require(host.disk.get(KEYSPACE, KEY) is None, "the tombstone stays")


def break_upload(cluster, writes):
    """Cut the last node off when the first has these writes from it, but not the end of their sync session."""
    holder, _, author = cluster.nodes
    cluster.isolate(author)
    cluster.handle(author, *writes)
    cluster.fill(author, 200)
    cluster.advance(1)
    cluster.link(author, holder)
    cluster.step_until(lambda: holder.disk.get(KEYSPACE, b"other/4"))
    assert pull_session(holder) is not None
    cluster.isolate(author)


def members(kind, value):
    return WriteMembers(ignore, DEFAULT_KEYSPACE, KEY, kind, ((b"member", value, 0),))


ADD = Increment(ignore, DEFAULT_KEYSPACE, KEY, 5)
DELETE = Delete(ignore, DEFAULT_KEYSPACE, KEY)
SET = Put(ignore, DEFAULT_KEYSPACE, KEY, b"7")


def counter_returns_after_a_purge():
    upload_is_deleted_and_purged([ADD], DELETE)


def member_returns_after_a_purge():
    upload_is_deleted_and_purged([members(CollectionKind.HASH, b"v")], members(CollectionKind.HASH, None))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "case",
    [
        ([members(CollectionKind.SET, b"")], DELETE),
        ([members(CollectionKind.ZSET, b"1")], DELETE),
        ([SET, ADD], DELETE),
        ([ADD, SET], DELETE),
        ([ADD], DELETE, b"5", ADD),
    ],
    ids=["set", "sorted set", "incremented value", "overwritten counter", "unobserved increment"],
)
def test_a_returning_writer_revives_nothing(case):
    """Only the increments that the delete had not observed count."""
    upload_is_deleted_and_purged(*case)


def watch_moves_to_another_survivor():
    """A watcher has received entries beyond a gap that never closes."""
    cluster = started(3)
    holder, other, author = cluster.nodes
    strand(cluster, author, holder)
    token, outcomes = watch_token(holder, DEFAULT_KEYSPACE), []
    cluster.advance(2 * HOP_S)
    cluster.handle(other, WaitForHeads(outcomes.append, token))
    cluster.advance(1)
    require(outcomes == [Done()], "R6: the watch cannot resume")


@caught_by(counter_returns_after_a_purge, "R2")
def purges_stranded_counters(patch):
    """A counter's tombstone is purged although its author can bring the counter back."""
    patch.setattr(StrandedCounters, "_is_needed", lambda *_: False)


@caught_by(member_returns_after_a_purge, "R2")
def forgets_uncovered_members(patch):
    """The member of a collection counts as seen only if the version vector covers it."""
    forget_uncovered_writes(patch)


@caught_by(watch_moves_to_another_survivor, "R6")
def watch_token_names_the_gap(patch):
    """A watch token requires a head that only the missing writer could supply."""
    patch.setattr(WatchCursor, "for_token", lambda self, _: self)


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
