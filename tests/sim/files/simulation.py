"""Runs the merge logic of `peernode files` on real directories, with simulated replication, time and randomness.

Users edit, touch and delete files, bridges run and crash, machines lose power, and replicas exchange writes, all in
an order that the seed determines. Then the faults stop, and these invariants are checked:

- Termination: the bridges stop writing.
- Convergence: all directories have the same content.
- No lost edit: every edit is in some file, unless a user overwrote or deleted it, or a power cut took it before its
  bridge had sent it.
- No deleted content returns, in the schedules of absences.py.
- Recovery: content that has reached a second machine is in some file or in some history. What a bridge has removed
  from its directory is in the history of that machine.
"""

import os
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import permutations
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch

from peernode.bridges import forgotten_deletes
from peernode.bridges.files import merge
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.history.archive import Archive, read_archive
from peernode.bridges.files.history.recovery import content_of
from peernode.bridges.files.ignore.rules import TEMP_PREFIX, IgnoreRules
from peernode.bridges.files.path_versions import body_of
from peernode.bridges.files.safeguards import power_loss
from peernode.bridges.files.safeguards.old_deletes import DirectoryStore
from peernode.bridges.files.safeguards.saved_copies import SavedFiles
from peernode.bridges.files.state_db import StateDb
from peernode.bridges.forgotten_deletes import HORIZON_KEY
from peernode.bridges.versions import unpack_version

from ..mutation import noop
from .disks import Disk, syncing_to
from .replicas import replicas, right_clocks

NAME = "a.conf"
"""Users change only this file and its conflict copies, so that many of its versions are concurrent."""
PHASES = 4
"""Each phase ends with a check: a later edit would hide a wrong outcome."""
CHANGES = 1, 5
ACTIONS = ("delete",) * 3 + ("edit",) * 2 + ("touch",)
DELIVERIES = 5, 25
CRASH_PROBABILITY = 0.1
POWER_CUT_SHARE = 0.5
"""The part of the crashes in which the whole machine loses power."""
SYNCHRONOUS_FULL = 2
"""Below this setting, a power cut can undo any number of the last commits of a SQLite database."""
QUIET_ROUNDS_MAX = 50
"""Correct bridges need a few rounds: to resolve a conflict, to receive the result, and to write the file."""


class Crash(Exception):
    """The bridge was killed after a step that it has not recorded yet."""


class Machine:
    """A directory, its bridge, its history and its replica. The daemon syncs the replica, so it loses nothing."""

    def __init__(self, simulation, name, home, replica):
        self._simulation, self.name, self.replica = simulation, name, replica
        self.root, self._history, self._saved = home / name, home / f"{name}.history", home / "saved"
        self.root.mkdir()
        self._history.mkdir()
        self.disk = Disk([self.root, self._history])
        self.removed = set()
        """The contents that the bridge has replaced or deleted."""
        self._touched = set()
        replica.after_write = simulation.maybe_crash
        self.memory, self._commits = None, []
        self._start_bridge()

    def _start_bridge(self):
        """Start with a state database that has the transactions in `_commits`."""
        if self.memory:
            self.memory.close()
        self.memory = StateDb(":memory:")
        for method, argument in self._commits:
            method(self.memory, argument)

        def commit(method, argument):
            before = dict(self.memory.records)
            method(self.memory, argument := list(argument))
            if self.memory.records != before:
                self._commits.append((method, argument))

        self.memory.update, self.memory.forget = (
            partial(commit, it) for it in (StateDb.update, StateDb.forget)
        )
        self._directory = SyncedDirectory(self.root, self.name)
        saved, archive = SavedFiles(self._saved, noop), Archive(self._history, 3600, noop)
        self._store = DirectoryStore(self.replica, "files", self.name, self.memory, is_read_only=False)
        self._merger = merge.PathMerger(
            self._directory,
            self.memory,
            self._store,
            self.name,
            self.name,
            lambda _: [],
            saved,
            None,
            archive,
        )

    @property
    def recoverable(self):
        """The contents that `files recover` can read from the history."""
        contents = set()
        for kept in read_archive(self._history, []):
            with suppress(OSError), content_of(kept) as (content, _):
                contents.add(content.decode())
        return contents

    @property
    def files(self):
        return {path.name: path.read_text() for path in self.root.iterdir()}

    @property
    def pending(self):
        """The paths that inotify or the watch has reported since the bridge last ran."""
        return (self._touched | self.replica.changed | self.blocked.keys()) - {HORIZON_KEY}

    @property
    def blocked(self):
        return self._merger.blocked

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

    def touch(self, name):
        now_ns = self._simulation.tick() * 10**9
        os.utime(self.root / name, ns=(now_ns, now_ns))
        self._touched.add(name.encode())

    def run_bridge(self):
        """Merge all pending paths once. After a crash, the bridge starts again and examines every path."""
        if not self.pending:
            return
        self._store.forgotten.refresh()
        paths, self._touched, self.replica.changed = sorted(self.pending), set(), set()
        timestamps, before = {path: self._directory.signature(path) for path in paths}, self.files
        try:
            self._merger.merge(timestamps, IgnoreRules(self.root), lambda: None)
            has_crashed = False
        except Crash:
            has_crashed = True
        self._touched |= {path for path in paths if self._directory.signature(path) != timestamps[path]}
        self._touched |= set(map(str.encode, self.files.keys() - before.keys()))
        contents = set(self.files.values())
        self.removed |= set(before.values()) - contents
        self._simulation.spread |= {it for it in contents if not it.startswith(self.name)}
        if has_crashed and self._simulation.rng.random() < POWER_CUT_SHARE:
            self.lose_power()
        elif has_crashed:
            self._restart()

    def kill(self):
        """Run the bridge, and kill it just before its last commit."""
        count = len(self._commits)
        self.run_bridge()
        del self._commits[max(count, len(self._commits) - 1) :]
        self._restart()

    def sweep(self):
        """Let the bridge forget all deletes that it has recorded."""
        self._store.forget_old_deletes(self._simulation.tick())
        self._simulation.tick()

    def lose_power(self, choose=None):
        """Lose what was not synced. `choose` picks from the possible outcomes, which begin with the worst one."""
        choose, before = choose or self._simulation.rng.choice, set(self.files.values())
        self.disk.lose_power(choose)
        if self.memory._connection.execute("PRAGMA synchronous").fetchone()[0] < SYNCHRONOUS_FULL:
            del self._commits[choose(range(len(self._commits) + 1)) :]
        self._simulation.written -= before - set(self.files.values()) - self._simulation.sent
        self._restart()
        power_loss.distrust_emptied_files(self._directory, self.memory)

    def _restart(self):
        self._start_bridge()
        for name in self.root.iterdir():
            if name.name.startswith(TEMP_PREFIX.decode()):
                name.unlink()
        self._touched = {*self.memory.records, *self.replica.keys(), *map(str.encode, self.files)}

    def _before_change(self, name):
        self._simulation.replaced.add(self.files.get(name))
        self._touched.add(name.encode())
        return self._simulation.tick() * 10**9


class Simulation:
    """Three machines that share a directory."""

    def __init__(self, home, rng):
        self.rng, self._now_s = rng, 0
        self.crash_probability = 0.0
        self.written, self.replaced, self.spread = set(), set(), set()
        self.deleted = set()
        """The contents that were replaced without a conflict, and so must not be in any file again."""
        self.machines = [
            Machine(self, f"n{number}", home, it) for number, it in enumerate(replicas(3, self.now_s), 1)
        ]

    @property
    def sent(self):
        """The contents that a bridge has given to its daemon."""
        writes = (it for machine in self.machines for it in machine.replica._own if it.key != HORIZON_KEY)
        return {body_of(unpack_version(it.value)).content.decode() for it in writes if it.value}

    def now_s(self):
        return self._now_s

    def tick(self):
        """Advance the virtual clock by one second, and return the time."""
        self._now_s += 1
        return self._now_s

    def maybe_crash(self):
        if self.rng.random() < self.crash_probability:
            raise Crash

    def change(self):
        """Perhaps deliver some writes, then let a user change a file."""
        while self.rng.random() < 0.5:
            self.deliver()
        machine = self.rng.choice(self.machines)
        name = self.rng.choice([NAME, *sorted(machine.files)]) if self.rng.random() < 0.1 else NAME
        action = self.rng.choice(ACTIONS) if name in machine.files else "edit"
        getattr(machine, action)(name)
        self.maybe_lose_power(machine)
        machine.run_bridge()
        self.maybe_lose_power(machine)

    def maybe_lose_power(self, machine):
        if self.rng.random() < self.crash_probability:
            machine.lose_power()

    def deliver(self):
        """Deliver the writes of one machine to another, whose bridge may or may not run before the next delivery."""
        machine, other = self.rng.sample(self.machines, 2)
        machine.replica.pull(other.replica)
        for _ in range(self.rng.choice((0, 1, 1, 2))):
            machine.run_bridge()
        self.maybe_lose_power(machine)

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
        returned = self.deleted.intersection(first.values())
        assert not returned, f"deleted contents have returned: {sorted(returned)}"
        lost = self.written - self.replaced - set(first.values())
        assert not lost, f"edits were lost: {sorted(lost)}"
        histories = [it.recoverable | {"", *first.values()} for it in self.machines]
        gone = self.spread - set().union(*histories)
        assert not gone, f"contents cannot be recovered: {sorted(gone)}"
        for machine, history in zip(self.machines, histories, strict=True):
            assert machine.removed <= history, (
                f"{machine.name} has not kept {sorted(machine.removed - history)}"
            )
        return first

    def close(self):
        for machine in self.machines:
            machine.memory.close()
            machine.disk.close()


@contextmanager
def simulation_in(home, seed=0):
    """Yield a simulation whose directories are in `home`. The bridges use its clock and its random numbers."""
    with ExitStack() as stack:
        simulation = stack.enter_context(closing(Simulation(home, Random(seed))))
        stack.enter_context(patch.object(merge, "time", SimpleNamespace(time=simulation.tick)))
        stack.enter_context(right_clocks(simulation.now_s))
        for module in (merge, forgotten_deletes):
            stack.enter_context(patch.object(module, "os", SimpleNamespace(urandom=simulation.rng.randbytes)))
        stack.enter_context(syncing_to([it.disk for it in simulation.machines], simulation.maybe_crash))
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
