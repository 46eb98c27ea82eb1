"""Mutants that leave a watcher with a wrong view of the keys. The simulator must catch each of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from peernode.protocol.kv.watcher import WatchBatch, Watcher
from peernode.protocol.membership.table import GONE_STATES
from peernode.protocol.node import Node

from .hosts import Plan, plan_of
from .mutation import assert_caught
from .simulation import Swarm

SEEDS = range(30)


class WatcherMutant(Node):
    """Base class for mutant nodes whose watchers are instances of the class `kind`."""

    kind: type[Watcher]

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.queries.root_store.watcher = lambda *args, **options: self.kind(
            self.components.change_feed, *args, **options
        )


class IgnoresCursor(WatcherMutant):
    """Mutant whose watchers resume at the node's next change, even with a cursor from another node or process."""

    class kind(Watcher):
        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options)
            self._feed_index = self._feed.next_index


class SkipsExpiries(WatcherMutant):
    """Mutant whose watchers catch up on missed writes, but not on missed expiries."""

    class kind(Watcher):
        def _read_expired(self, until_ms: int) -> tuple[int, list[Any]]:
            return until_ms, []


class SkipsChangesDuringCatchUp(WatcherMutant):
    """Mutant whose watchers skip the changes that were stored while they were catching up."""

    class kind(Watcher):
        def advance(self, batch: WatchBatch) -> None:
            if self._feed_index is None and batch.feed_index is not None:
                batch = msgspec.structs.replace(batch, feed_index=self._feed.next_index)
            super().advance(batch)


class SkipsTheChangeThatWakesIt(WatcherMutant):
    """Mutant whose idle watchers skip the change that wakes them."""

    class kind(Watcher):
        def wake(self, feed_index: int) -> None:
            super().wake(feed_index + 1)


class SeesNothingAcrossGaps(WatcherMutant):
    """Mutant whose watchers catch up only to the version vector, and miss entries beyond a sequence gap."""

    class kind(Watcher):
        def _unread_ranges(self) -> Any:
            return [
                (it, known, self._replica.versions.vector.get(it, 0))
                for it, known, _ in super()._unread_ranges()
            ]


class BelievesItsNumbers(WatcherMutant):
    """Mutant that lets a watcher resume from a cursor that includes writes lost in a disk rollback."""

    kind = Watcher

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.queries.root_store.can_resume = lambda place: True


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


class OmitsEphemeralDeletes(Node):
    """Mutant that does not notify watchers when ephemeral keys disappear with their node."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.components.change_feed.live_runs = dict  # type: ignore[method-assign]


class ShowsUnknownRuns(Node):
    """Mutant that shows ephemeral keys from any process of a node, even an earlier one, unless the node is down."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        members = self.components.membership.table.members
        self.components.replica.is_owner_gone = lambda entry: (
            entry.is_ephemeral and entry.node in members and members[entry.node].state in GONE_STATES
        )


def ephemeral_plan(seed: int) -> Plan:
    """Return a plan in which half of the puts write ephemeral keys, which exist only while their node runs."""
    return replace(plan_of(seed), tied=0.5)


MUTANTS = [
    (IgnoresCursor, "W1", plan_of),
    (SkipsExpiries, "W1", plan_of),
    (SkipsChangesDuringCatchUp, "W1", plan_of),
    (SkipsTheChangeThatWakesIt, "W1", plan_of),
    (SeesNothingAcrossGaps, "W1", plan_of),
    (BelievesItsNumbers, "W1", restore_plan),
    (OmitsEphemeralDeletes, "W1", ephemeral_plan),
    (ShowsUnknownRuns, "W3", ephemeral_plan),
]


@pytest.mark.parametrize(("mutant", "check", "plan"), MUTANTS, ids=[kind.__name__ for kind, _, _ in MUTANTS])
def test_mutant_is_caught(mutant: type[Node], check: str, plan: Callable[[int], Plan]) -> None:
    """Each watcher mutant violates its expected invariant for at least one seed."""
    assert_caught(mutant, check, plan, SEEDS)


def test_ephemeral_keys_disappear_with_their_node() -> None:
    """Watchers on every node see the ephemeral keys of running nodes, and none of dead nodes."""
    for seed in range(3):
        Swarm(seed, ephemeral_plan(seed)).run()


def test_watchers_resync_after_disk_rollback() -> None:
    """On unmodified nodes, watchers keep a correct view of the keys through repeated disk rollbacks."""
    for seed in range(15):
        Swarm(seed, restore_plan(seed)).run()
