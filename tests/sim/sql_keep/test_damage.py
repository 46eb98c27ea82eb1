"""A till is damaged and repaired at random, while its sender and the collector's copy restart and days pass.

| Invariant | Meaning |
|---|---|
| `named` | Damage is named within a day of its arrival, and within a minute if the sender has started since. |
| `quiet` | A sound copy is not named for more than a minute, and a copy that has not changed is not checked. |
| `sound` | While a copy is named, its last state that passed can be recovered, even without the undo log. |
"""

import math
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from peernode.bridges.sql_keep.copies import damage_check
from peernode.bridges.sql_keep.copies.collector.collected_copy import CollectedCopy, Collection, Lane, Source
from peernode.bridges.sql_keep.copies.damage_check import CheckSchedule
from peernode.bridges.sql_keep.copies.history.pinning import StatePinner
from peernode.bridges.sql_keep.copies.history.reader import open_history
from peernode.bridges.sql_keep.copies.history.segments import history_path, list_segments
from peernode.bridges.sql_keep.copies.recovery import write_database
from peernode.bridges.sql_keep.shared.transfer import ignore_progress

from ...damaged_databases import REPORTED, SALES, migrate, orphan_an_index
from ..mutation import Seeded, caught_by, mutants_of, noop
from .nodes import KEYSPACE
from .simulation import PAGE_BYTES, simulated

MINUTE_S, DAY_S = 60, 86400
STEPS = 25


def sales_in(path):
    with closing(sqlite3.connect(path)) as database:
        return database.execute("SELECT count(*) FROM sale NOT INDEXED").fetchone()[0]


class Chain:
    """A till, whose index on a redefined function gives false findings, and the collector's copy of it."""

    def __init__(self, simulation):
        self._simulation, self._shop, self._office = simulation, simulation.shop, simulation.offices[0]
        self._is_damaged, self._deadline_s = False, math.inf
        self._checked_sales = self._passed_sales = self._copy = None
        migrate(self._shop.path, f"PRAGMA page_size={PAGE_BYTES}; {SALES} {REPORTED['redefined_function']}")
        self.restart_collector()

    def close(self):
        if self._copy is not None:
            self._copy.close()

    def restart_collector(self):
        self.close()
        bridge = self._office._bridge()
        bridge.location = str(self._office.path.parent)
        collection = Collection(bridge, bridge.node, may_discard=False, history_s=7 * DAY_S)
        self._copy = CollectedCopy(collection, KEYSPACE, self._office.path)
        self._copy.source = Source("", has_sender=True)

    def sell(self):
        migrate(self._shop.path, "INSERT INTO sale (item) VALUES ('Tea')")

    def restart_sender(self):
        self._shop.kill()
        self.sell()
        if self._is_damaged:
            self._deadline_s = self._simulation.now_s

    def damage_or_repair(self):
        if self._is_damaged:
            migrate(self._shop.path, "VACUUM; CREATE INDEX sale_item ON sale (item)")
        else:
            orphan_an_index(self._shop.path)
        self.sell()
        self._is_damaged = not self._is_damaged
        self._deadline_s = self._simulation.now_s + DAY_S if self._is_damaged else math.inf

    def wait_half_a_day(self):
        self._simulation.now_s += DAY_S // 2 + MINUTE_S

    def run_for_a_minute(self):
        """Send and receive the till, run the check if it is due, and judge the result."""
        simulation, copy, began_s = self._simulation, self._copy, self._simulation.now_s
        for _ in range(3):
            self._shop.run()
            simulation.sync()
        copy.take_turn(Lane.SLOW)
        sales = sales_in(copy.path)
        assert sales == sales_in(self._shop.path), copy.problems
        simulation.now_s = began_s + MINUTE_S
        if copy.schedule.due_s <= simulation.now_s:
            assert sales != self._checked_sales, "quiet: an unchanged copy is checked"
            copy.begin_check().run()
            copy.take_turn(Lane.SLOW)
            self._checked_sales = sales
            self._passed_sales = self._passed_sales if self._is_damaged else sales
        if copy.problems:
            assert self._is_damaged, f"quiet: {copy.problems}"
            self._check_sound_state()
        else:
            assert began_s < self._deadline_s, "named: the damage is not reported"

    def _check_sound_state(self):
        path, target = self._copy.path, self._simulation.home / "sound.db"
        for name in list_segments(history_path(path)):
            (history_path(path) / name).unlink()
        self.restart_collector()
        with open_history(path, ignore_progress) as history:
            state, _ = history.last_arrived((self._copy.schedule.record.passed_ms or 0) + 1)
            assert state is not None, "sound: the last sound state is lost"
            write_database(target, state.mark, history.pages(state, target.parent), ignore_progress)
        assert sales_in(target) == self._passed_sales, "sound: another state is recovered"
        target.unlink()


def play(seed):
    with simulated(seed) as simulation, pytest.MonkeyPatch.context() as patch:
        clock = SimpleNamespace(monotonic=lambda: simulation.now_s, time=lambda: 10**9 + simulation.now_s)
        patch.setattr(damage_check, "time", clock)
        with closing(chain := Chain(simulation)):
            restarts = chain.restart_sender, chain.restart_collector
            events = *restarts, chain.sell, chain.damage_or_repair, *[chain.wait_half_a_day] * 2
            for _ in range(STEPS):
                chain.run_for_a_minute()
                simulation.random.choice(events)()


@pytest.mark.seeds(100, sample=3)
def test_damage_is_named_and_the_last_sound_state_is_kept(seed):
    """The invariants of this module hold."""
    play(seed)


@caught_by(Seeded(play, range(20), first=[3]), "named")
def ignores_the_start_of_a_sender(patch):
    """Only the daily check runs."""
    patch.setattr(CheckSchedule, "is_urgent", False)


@caught_by(Seeded(play, range(20), first=[3]), "named")
def checks_once_a_week(patch):
    """Damage from a sender that keeps running waits too long."""
    patch.setattr(damage_check, "COPY_CHECK_INTERVAL_S", 7 * DAY_S)


@caught_by(Seeded(play, range(20), first=[2]), "quiet")
def forgets_its_checks(patch):
    """A restarted collector checks every copy again."""
    patch.setattr(damage_check, "read_record", noop)


@caught_by(Seeded(play, range(20)), "sound")
def pins_nothing(patch):
    """The last sound state stays in the undo log only."""
    patch.setattr(StatePinner, "_write", noop)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The check notices a deliberate bug."""
    mutant.assert_caught()
