"""Mutants that leave a watcher with a wrong view of the keys. The simulator must catch each of them."""

from dataclasses import replace

import msgspec
import pytest

from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.kv.change_feed import ChangeFeed
from peernode.protocol.kv.unmarked_deadlines import UnmarkedDeadlines
from peernode.protocol.kv.watcher import Watcher

from ..mutation import after_init, caught_by, mutants_of, noop, scripts_of, wrap
from .hosts import Plan, plan_of
from .mutation import random_faults
from .regressions.collections import CollectionScript
from .scripted import KEY, KEYSPACE
from .simulation import Swarm


def restore_plan(_: int) -> Plan:
    """Return a plan with two nodes whose disks are repeatedly rolled back to backups."""
    rare_s = 1e9
    return Plan(
        nodes=2,
        faults_s=10,
        quiet_s=5,
        writes_per_s=40,
        restore_every_s=1,
        cut_every_s=1,
        crash_every_s=rare_s,
        full_every_s=rare_s,
    )


def ephemeral_plan(seed: int) -> Plan:
    """Return a plan in which half of the puts write ephemeral keys, which exist only while their node runs."""
    return replace(plan_of(seed), tied=0.5)


def expired_under_a_header_without_ttl() -> None:
    """A hash expires after the header of a concurrent set has replaced its own. Watchers must then see the set.

    The set's member is later than the deadline, and so survives it. No header is repaired, because that would
    notify the watchers too.
    """
    script = CollectionScript()
    a, c = script.a, script.c
    script.write_everywhere()
    script.isolate(c)
    for host in script.nodes:
        host.node.components.repair._visit_due = lambda *_: False
    script.set_field(a, "x", b"1")
    script.expire(a, 2000)
    script.run_clock_ahead(c)
    script.add(c, "y")
    for entry in (*c.disk.scan(MEMBERS_KEYSPACE, b"", None), c.disk.get(KEYSPACE, KEY)):
        script.deliver_entry(a, entry, covers=True)
    script.step_until(lambda: not a.disk.get(KEYSPACE, KEY).expires_ms)
    script.expect(a, "x")
    script.watchers.at_quiet()
    script.advance(3)
    script.expect(a, "y")
    script.watchers.at_quiet()


@caught_by(expired_under_a_header_without_ttl, "W1")
def expiry_is_found_only_through_headers(patch):
    """A collection's expiry is not reported if a header without that deadline arrives just before it."""
    patch.setattr(UnmarkedDeadlines, "on_committed", noop)


@caught_by(random_faults(), "W1")
def ignores_cursor(patch):
    """A watcher resumes at the node's next change, even with a cursor from another node or process."""
    after_init(patch, Watcher, lambda self: setattr(self, "_feed_index", self._feed.next_index))


@caught_by(random_faults(), "W1")
def catch_up_skips_expiries(patch):
    """A watcher catches up on missed writes, but not on missed expiries."""
    patch.setattr(Watcher, "_read_expired", lambda self, until_ms: (until_ms, []))


@caught_by(random_faults(), "W1")
def skips_changes_during_catch_up(patch):
    """A watcher skips the changes that were stored while it was catching up."""

    def advance(original, self, batch):
        if self._feed_index is None and batch.feed_index is not None:
            batch = msgspec.structs.replace(batch, feed_index=self._feed.next_index)
        original(self, batch)

    wrap(patch, Watcher, "advance", advance)


@caught_by(random_faults(), "W1")
def skips_waking_change(patch):
    """An idle watcher skips the change that wakes it."""
    wrap(patch, Watcher, "wake", lambda original, self, feed_index: original(self, feed_index + 1))


@caught_by(random_faults(ephemeral_plan), "W1")
def omits_ephemeral_deletes(patch):
    """Watchers are not notified when ephemeral keys disappear with their node."""
    after_init(patch, ChangeFeed, lambda self: setattr(self, "live_runs", dict))


@pytest.mark.parametrize("schedule", scripts_of(mutants_of(__name__)))
def test_schedule_passes_without_mutants(schedule):
    """Each schedule that catches a mutant passes with the unmodified code."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each watcher mutant violates its invariant."""
    mutant.assert_caught()


@pytest.mark.long
def test_ephemeral_keys_disappear_with_their_node() -> None:
    """Watchers on every node see the ephemeral keys of running nodes, and none of dead nodes."""
    for seed in range(3):
        Swarm(seed, ephemeral_plan(seed)).run()


@pytest.mark.long
def test_watchers_resync_after_disk_rollback() -> None:
    """On unmodified nodes, watchers keep a correct view of the keys through repeated disk rollbacks."""
    for seed in range(15):
        Swarm(seed, restore_plan(seed)).run()
