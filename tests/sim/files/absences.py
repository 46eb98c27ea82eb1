"""Schedules in which one machine is away while deletes are forgotten and purged, and returns in broken syncs.

The other two machines settle after each change, so what their users replace was in no conflict, and must not return.
The invariants of simulation.py apply, and one more: a half-synced machine sends its new edits.
"""

from contextlib import contextmanager

from peernode.bridges.files.path_versions import OLD_COPY_REASON

from .simulation import CRASH_PROBABILITY, simulation_in

NAMES = "a.conf", "b.conf", "c.conf"
PHASES = 2


class Absence:
    """A simulation in which the machine `away` exchanges writes with `hub` only when it is told to."""

    def __init__(self, simulation, hub, other, away):
        self._simulation, self.hub, self.other, self.away = simulation, hub, other, away

    def change(self, action, name, machine=None):
        """Let a user of a connected machine edit or delete a file."""
        machine = machine or self.hub
        self._simulation.deleted.add(machine.files.get(name))
        getattr(machine, action)(name)
        self.settle_connected()

    def forget(self, *, purges):
        """Let the connected bridges forget all deletes, and perhaps let their daemons purge the keys."""
        for machine in (self.other, self.hub):
            machine.sweep()
            self.settle_connected()
        for machine in (self.other, self.hub) if purges else ():
            machine.replica.purge()

    def settle_connected(self):
        simulation = self._simulation
        machines, written, spread = simulation.machines, simulation.written, simulation.spread
        # What only the absent machine has is checked when it is back.
        simulation.machines, simulation.written, simulation.spread = [self.hub, self.other], set(), set()
        simulation.settle()
        simulation.machines = machines
        simulation.written, simulation.spread = written, spread | simulation.spread

    def edit_away(self, name):
        """Edit a file on the absent machine, and check that its bridge sends the edit."""
        content = self.away.edit(name)
        self.away.run_bridge()
        assert content in self._simulation.sent, f"an edit was not sent: {self.away.blocked}"

    def skip(self):
        """Run `sync skip` on the absent machine."""
        self.away.replica.is_half_synced = False

    def end(self):
        """Complete the sync, do what the bridge asks of its user, check the invariants, and return the files."""
        self.away.replica.sync(self.hub.replica)
        self.away.run_bridge()
        for path in [path for path, reason in self.away.blocked.items() if reason == OLD_COPY_REASON]:
            is_deleted = self.away.files[path.decode()] in self._simulation.deleted
            (self.away.delete if is_deleted else self.away.touch)(path.decode())
        return self._simulation.settle()


@contextmanager
def absence_in(home):
    """Yield the absence of n3, after all machines have received the files `NAMES`."""
    with simulation_in(home) as simulation:
        for name in NAMES:
            simulation.machines[0].edit(name)
        simulation.settle()
        yield Absence(simulation, *simulation.machines)


def play(home, seed):
    """Run the schedule of this seed and return the final files. Raises AssertionError if an invariant is violated."""
    with simulation_in(home, seed) as simulation:
        try:
            for _ in range(PHASES):
                absence = Absence(simulation, *simulation.rng.sample(simulation.machines, 3))
                leave(absence, simulation.rng)
                stay_away(absence, simulation.rng)
                come_back(absence, simulation)
                files = absence.end()
        except AssertionError as failure:
            failure.add_note(f"replay: python -m tests.sim.files --absences --first {seed} --seeds 1")
            raise
        return files


def leave(absence, rng):
    """Let the machine receive and send some files, and perhaps fail at that."""
    away, (own, *others) = absence.away, rng.sample(NAMES, 3)
    for name in others:
        absence.change("edit", name)
    away.replica.sync(absence.hub.replica)
    if rng.random() < 0.5:
        away.edit(own)
    rng.choice((away.run_bridge, away.kill))()
    if rng.random() < 0.5:
        away.lose_power()
    for machine in (absence.hub, absence.other):
        machine.replica.pull(away.replica)
    absence.settle_connected()


def stay_away(absence, rng):
    for _ in range(rng.randint(1, 3)):
        for name in rng.sample(NAMES, rng.randint(1, 2)):
            machine = rng.choice((absence.hub, absence.other))
            absence.change("delete" if name in machine.files else "edit", name, machine)
        absence.forget(purges=rng.random() < 0.7)
    if rng.random() < 0.7:
        absence.change("edit", rng.choice(NAMES))


def come_back(absence, simulation):
    away, hub, rng = absence.away, absence.hub, simulation.rng
    for _ in range(rng.randint(1, 3)):
        away.replica.sync(
            hub.replica,
            lambda rows: rng.sample(rows, rng.randint(0, len(rows))),
            has_tombstones=rng.random() < 0.5,
        )
        if rng.random() < 0.5:
            absence.skip()
        simulation.crash_probability = rng.choice((0, CRASH_PROBABILITY))
        away.run_bridge()
        simulation.maybe_lose_power(away)
        simulation.crash_probability = 0.0
        away.run_bridge()
        if rng.random() < 0.3:
            absence.edit_away(rng.choice((*NAMES, "new.conf")))
