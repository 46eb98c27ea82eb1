"""The schedules of absences.py for `sql sync`: its merge logic on real SQLite files, with simulated replication.

One machine is killed at any step, stays away while deletes are forgotten and purged, and returns in broken syncs that
may be skipped. The invariants are termination, convergence, and these:

- No deleted row returns, neither in a table nor as a version that is written again.
- No lost edit: every edit is in the table or among its conflicts, unless a user overwrote or deleted it.
- A half-synced machine sends its new edits.
"""

from contextlib import ExitStack, closing, contextmanager
from itertools import permutations
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from peernode.bridges import forgotten_deletes
from peernode.bridges.sql_sync import backend, merge
from peernode.bridges.sql_sync.old_deletes import MAYBE_DELETED, MAYBE_SENT, OldRowDeletes
from peernode.bridges.sql_sync.row_versions import FIRST, LAST, body_of, decode_store_key, is_valid_body
from peernode.bridges.sql_sync.sqlite import SqliteBackend
from peernode.bridges.version_store import VersionStore
from peernode.bridges.versions import unpack_version

from .replicas import replicas, right_clocks
from .simulation import QUIET_ROUNDS_MAX, Crash

NAMES = "a", "b", "c"
PHASES = 2


class Database:
    """A SQLite file, its bridge and its replica."""

    def __init__(self, simulation, path, replica, policy):
        self._simulation, self.replica, self._name, self._policy = simulation, replica, path.name, policy
        path.touch()
        self.backend = it = SqliteBackend(path)
        it.run("PRAGMA journal_mode=MEMORY")
        it.run("PRAGMA synchronous=OFF")
        it._connection.create_function("now_ms", 0, lambda: simulation.now_s * 1000)
        it._connection.create_function("new_id", 0, lambda: simulation.rng.randbytes(8))
        it.dialect = it.dialect | {"now_ms": "now_ms()", "id": "new_id()"}
        it.run("CREATE TABLE item (id text PRIMARY KEY, mark text)")
        it.create_internal_tables()
        self._table = it.describe("item", ["item"])
        it.install_triggers([self._table])
        self._steps_left = None
        replica.after_write = self._step
        self._start_bridge()

    def _start_bridge(self):
        self._old_deletes = OldRowDeletes(self.backend, self.replica, "rows", self._policy)
        store, name = VersionStore(self.replica, "rows", is_valid_body), self._name
        self._merger = merge.RowMerger(
            self.backend, store, self._old_deletes, name, name, self._policy, self._transaction
        )
        self._merger.tables = {"item": self._table}

    @contextmanager
    def _transaction(self, writes):
        with self.backend.transaction(writes=writes):
            yield
        if writes:
            self._step()

    def _step(self):
        if self._steps_left is not None:
            self._steps_left -= 1
            if not self._steps_left:
                raise Crash

    @property
    def rows(self):
        return dict(self.backend.run("SELECT id, mark FROM item"))

    @property
    def held(self):
        rows = self.backend.run("SELECT key, held FROM _pn_rows WHERE held IS NOT NULL")
        return {decode_store_key(key)[1][0]: reason for key, reason in rows}

    @property
    def is_busy(self):
        return bool(self.replica.changed or self.held or self.backend.run("SELECT 1 FROM _pn_log"))

    @property
    def sent(self):
        """The marks that the bridge has given to its daemon, in order."""
        bodies = (unpack_version(it.value) for it in self.replica._own if it.value)
        return [row["mark"] for it in bodies if it.body and (row := body_of(it).row)]

    def edit(self, name):
        self._simulation.replaced.add(self.rows.get(name))
        mark = f"<{self._name} at {self._simulation.tick()}>"
        self.backend.run("INSERT OR REPLACE INTO item VALUES (?, ?)", name, mark)
        self._simulation.written.add(mark)
        return mark

    def delete(self, name):
        self._simulation.replaced.add(self.rows.get(name))
        self._simulation.tick()
        self.backend.run("DELETE FROM item WHERE id = ?", name)

    def run_bridge(self, steps=None):
        """Send, receive and retry once. Kill the bridge after this many commits and writes to the keyspace."""
        self._steps_left = steps
        try:
            self._merger.send()
            self._merger.receive(sorted({*self.replica.changed, *self.backend.held_keys(b"")}))
            self.replica.changed = set()
            self._merger.send()
        except Crash:
            self._start_bridge()
        self._steps_left = None

    def sweep(self):
        self._simulation.tick()
        list(self._old_deletes.sweep("item", self._transaction))


class Simulation:
    """Three machines that share a table. `away` exchanges writes with `hub` only when it is told to."""

    def __init__(self, home, rng, policy):
        self.rng, self.now_s = rng, 1
        self.written, self.replaced, self.deleted = set(), set(), set()
        self.machines = [
            Database(self, home / f"n{number}", it, policy)
            for number, it in enumerate(replicas(3, lambda: self.now_s), 1)
        ]
        self.hub, self.other, self.away = self.machines

    def tick(self):
        self.now_s += 1
        return self.now_s

    def change(self, action, name, machine=None):
        """Let the application of a connected machine edit or delete a row."""
        machine = machine or self.hub
        self.deleted.add(machine.rows.get(name))
        getattr(machine, action)(name)
        self.settle(self.hub, self.other)

    def leave(self):
        """Deliver the last writes of the absent machine."""
        for machine in (self.hub, self.other):
            machine.replica.pull(self.away.replica)
        self.settle(self.hub, self.other)

    def forget(self, *, purges):
        for machine in (self.other, self.hub):
            machine.sweep()
            self.settle(self.hub, self.other)
        for machine in (self.other, self.hub) if purges else ():
            machine.replica.purge()

    def settle(self, *machines):
        """Run these machines without faults until nothing is pending, and return their rows."""
        for _ in range(QUIET_ROUNDS_MAX):
            for machine in machines:
                machine.run_bridge()
            for machine, other in permutations(machines, 2):
                machine.replica.pull(other.replica)
            if not any(it.is_busy for it in machines):
                break
        else:
            raise AssertionError(f"the bridges never finish: {[(it.rows, it.held) for it in machines]}")
        first, *others = (it.rows for it in machines)
        assert all(rows == first for rows in others), f"the tables differ: {first}, {others}"
        returned = self.deleted.intersection(first.values())
        assert not returned, f"deleted rows have returned: {sorted(returned)}"
        return first

    def run_away(self, steps=None):
        """Run the absent machine's bridge, and check that it sends nothing that was deleted."""
        count = len(self.away.sent)
        self.away.run_bridge(steps)
        returned = self.deleted.intersection(self.away.sent[count:])
        assert not returned, f"deleted rows have returned to the keyspace: {sorted(returned)}"

    def end(self):
        """Complete the sync, do what the bridge asks of its user, check the invariants, and return the rows."""
        away = self.away
        away.replica.sync(self.hub.replica)
        self.run_away()
        self.run_away()
        for name, reason in away.held.items():
            if reason in (MAYBE_SENT, MAYBE_DELETED) and away.rows[name] in self.deleted:
                away.delete(name)
            elif reason in (MAYBE_SENT, MAYBE_DELETED):
                away.backend.run("UPDATE item SET mark = mark WHERE id = ?", name)
        rows = self.settle(*self.machines)
        kept = str([rows, *(it.backend.run("SELECT lost FROM _pn_conflicts") for it in self.machines)])
        lost = [it for it in sorted(self.written - self.replaced) if it not in kept]
        assert not lost, f"edits were lost: {lost}"
        return rows

    def close(self):
        for machine in self.machines:
            machine.backend.close()


@contextmanager
def simulation_in(home, seed=0, policy=LAST):
    """Yield a simulation in which all machines have the rows `NAMES`. The bridges use its clock and randomness."""
    with ExitStack() as stack:
        simulation = stack.enter_context(closing(Simulation(home, Random(seed), policy)))
        stack.enter_context(right_clocks(lambda: simulation.now_s))
        for module in (merge, forgotten_deletes, backend):
            stack.enter_context(patch.object(module, "os", SimpleNamespace(urandom=simulation.rng.randbytes)))
        for name in NAMES:
            simulation.hub.edit(name)
        simulation.settle(*simulation.machines)
        yield simulation


def play(home, seed):
    """Run the schedule of this seed and return the final rows. Raises AssertionError if an invariant is violated."""
    with simulation_in(home, seed, FIRST if seed % 2 else LAST) as simulation:
        try:
            for _ in range(PHASES):
                simulation.hub, simulation.other, simulation.away = simulation.rng.sample(
                    simulation.machines, 3
                )
                leave(simulation, simulation.rng)
                stay_away(simulation, simulation.rng)
                come_back(simulation, simulation.rng)
                rows = simulation.end()
        except AssertionError as failure:
            failure.add_note(f"replay: python -m tests.sim.files --rows --first {seed} --seeds 1")
            raise
        return rows


def leave(simulation, rng):
    """Let the machine receive and send some rows, and perhaps be killed at that."""
    away, (own, *others) = simulation.away, rng.sample(NAMES, 3)
    for name in others:
        simulation.change("edit", name)
    away.replica.sync(simulation.hub.replica)
    if rng.random() < 0.7:
        away.edit(own)
    away.run_bridge(rng.choice((None, 1, 2, 2, 3)))
    simulation.leave()


def stay_away(simulation, rng):
    for _ in range(rng.randint(1, 3)):
        for name in rng.sample(NAMES, rng.randint(1, 2)):
            machine = rng.choice((simulation.hub, simulation.other))
            simulation.change("delete" if name in machine.rows else "edit", name, machine)
        simulation.forget(purges=rng.random() < 0.7)
    if rng.random() < 0.7:
        simulation.change("edit", rng.choice(NAMES))


def come_back(simulation, rng):
    away = simulation.away
    for _ in range(rng.randint(1, 3)):
        away.replica.sync(
            simulation.hub.replica,
            lambda rows: rng.sample(rows, rng.randint(0, len(rows))),
            has_tombstones=rng.random() < 0.5,
        )
        if rng.random() < 0.5:
            away.replica.is_half_synced = False
        simulation.run_away(rng.choice((None, 1, 2)))
        simulation.run_away()
        if rng.random() < 0.3:
            mark = away.edit(rng.choice((*NAMES, "new")))
            simulation.run_away()
            assert mark in away.sent, f"an edit was not sent: {away.held}"
