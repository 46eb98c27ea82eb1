"""Runs the merge logic of `peernode files` on real directories, with simulated replication, time and randomness.

Users edit and delete files, bridges run and crash, and replicas exchange writes, all in an order that the seed
determines. Then the faults stop, and three invariants are checked:

- Termination: the bridges stop writing.
- Convergence: all directories have the same content.
- No lost edit: every edit is in some file, unless a user overwrote or deleted it.
"""

import os
from contextlib import ExitStack, closing, contextmanager
from itertools import permutations
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch

from peernode.bridges.files import merge
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.safeguards.saved_copies import SavedFiles
from peernode.bridges.files.state_db import StateDb

from .replicas import replicas

NAME = "a.conf"
"""Users change only this file and its conflict copies, so that many of its versions are concurrent."""
PHASES = 4
"""Each phase ends with a check: a later edit would hide a wrong outcome."""
CHANGES = 1, 5
DELIVERIES = 5, 25
CRASH_PROBABILITY = 0.1
QUIET_ROUNDS_MAX = 50
"""Correct bridges need a few rounds: to resolve a conflict, to receive the result, and to write the file."""


class Crash(Exception):
    """The bridge was killed after a step that it has not recorded yet."""


class Machine:
    """A directory, its bridge and its replica."""

    def __init__(self, simulation, name, home, replica):
        self._simulation, self.name, self.replica = simulation, name, replica
        self.root = home / name
        self.root.mkdir()
        self.memory = StateDb(":memory:")
        self._touched = set()
        self._directory = SyncedDirectory(self.root, name)
        replica.after_write = self._directory.sync = simulation.maybe_crash
        self._merger = merge.PathMerger(
            self._directory,
            self.memory,
            replica,
            name,
            name,
            lambda _: [],
            SavedFiles(home / "saved", print),
            large=None,
        )

    @property
    def files(self):
        return {path.name: path.read_text() for path in self.root.iterdir()}

    @property
    def pending(self):
        """The paths that inotify or the watch has reported since the bridge last ran."""
        return self._touched | self.replica.changed | self._merger.blocked.keys()

    def edit(self, name):
        """Overwrite a file with new, unique content, and return that content."""
        now_ns = self._before_change(name)
        content = f"{self.name} at {now_ns // 10**9}"
        (self.root / name).write_text(content)
        os.utime(self.root / name, ns=(now_ns, now_ns))
        self._simulation.written.add(content)
        return content

    def delete(self, name):
        self._before_change(name)
        (self.root / name).unlink(missing_ok=True)

    def run_bridge(self):
        """Merge all pending paths once. After a crash, the bridge starts again and examines every path."""
        if not self.pending:
            return
        paths, self._touched, self.replica.changed = sorted(self.pending), set(), set()
        timestamps = {path: self._directory.signature(path) for path in paths}
        try:
            self._merger.merge(timestamps, lambda *_: False, lambda: None)
        except Crash:
            self._touched = {*paths, *self.replica.keys()}
        self._touched |= {path for path in paths if self._directory.signature(path) != timestamps[path]}

    def _before_change(self, name):
        self._simulation.replaced.add(self.files.get(name))
        self._touched.add(name.encode())
        return self._simulation.tick() * 10**9


class Simulation:
    """Three machines that share a directory."""

    def __init__(self, home, rng):
        self.rng, self._now_s = rng, 0
        self.crash_probability = 0.0
        self.written, self.replaced = set(), set()
        self.machines = [Machine(self, f"n{it}", home, replica) for it, replica in enumerate(replicas(3), 1)]

    def tick(self):
        """Advance the virtual clock by one second, and return the time."""
        self._now_s += 1
        return self._now_s

    def maybe_crash(self):
        if self.rng.random() < self.crash_probability:
            raise Crash

    def change(self):
        """Perhaps deliver some writes, then let a user edit or delete a file."""
        while self.rng.random() < 0.5:
            self.deliver()
        machine = self.rng.choice(self.machines)
        name = self.rng.choice([NAME, *sorted(machine.files)]) if self.rng.random() < 0.1 else NAME
        if name in machine.files and self.rng.random() < 0.6:
            machine.delete(name)
        else:
            machine.edit(name)
        machine.run_bridge()

    def deliver(self):
        """Deliver the writes of one machine to another, whose bridge may or may not run before the next delivery."""
        machine, other = self.rng.sample(self.machines, 2)
        machine.replica.pull(other.replica)
        for _ in range(self.rng.choice((0, 1, 1, 2))):
            machine.run_bridge()

    def settle(self):
        """Run without faults until nothing is pending, check the invariants, and return the files."""
        self.crash_probability = 0.0
        for _ in range(QUIET_ROUNDS_MAX):
            for machine in self.machines:
                machine.run_bridge()
                machine.run_bridge()
            for machine, other in permutations(self.machines, 2):
                machine.replica.pull(other.replica)
            if not any(machine.pending for machine in self.machines):
                break
        else:
            raise AssertionError(f"the bridges never stop writing: {[it.files for it in self.machines]}")
        first, *others = (machine.files for machine in self.machines)
        assert all(files == first for files in others), f"the directories differ: {first}, {others}"
        lost = self.written - self.replaced - set(first.values())
        assert not lost, f"edits were lost: {sorted(lost)}"
        return first

    def close(self):
        for machine in self.machines:
            machine.memory.close()


@contextmanager
def simulation_in(home, seed=0):
    """Yield a simulation whose directories are in `home`. The bridges use its clock and its random numbers."""
    with ExitStack() as stack:
        simulation = stack.enter_context(closing(Simulation(home, Random(seed))))
        stack.enter_context(patch.object(merge, "time", SimpleNamespace(time=simulation.tick)))
        stack.enter_context(patch.object(merge, "os", SimpleNamespace(urandom=simulation.rng.randbytes)))
        yield simulation


def play(home, seed):
    """Run the schedule of this seed and return the final files. Raises AssertionError if an invariant is violated."""
    with simulation_in(home, seed) as simulation:
        try:
            for _ in range(PHASES):
                simulation.crash_probability = simulation.rng.choice((0, CRASH_PROBABILITY))
                for machine in simulation.rng.sample(simulation.machines, simulation.rng.choice((0, 3, 3))):
                    machine.edit(NAME)
                    machine.run_bridge()
                for _ in range(simulation.rng.randrange(*CHANGES)):
                    simulation.change()
                for _ in range(simulation.rng.randrange(*DELIVERIES)):
                    simulation.deliver()
                files = simulation.settle()
        except AssertionError as failure:
            failure.add_note(f"replay: python -m tests.sim.files --first {seed} --seeds 1")
            raise
        return files


def in_new_home(schedule, *arguments):
    """Return a scenario for a mutant, which calls `schedule` with a temporary directory and `arguments`."""

    def run():
        with TemporaryDirectory() as home:
            schedule(Path(home), *arguments)

    return run
