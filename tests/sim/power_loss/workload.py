"""The recorded process: the daemon's store, assembled as in `peernode.daemon.serve` and fed from a `Plan`.

Several processes run on one store in turn. In some, strace injects a fault into a system call: a full disk (which
the store must survive), SIGKILL, or a failed sync. The next process continues after the last commit that it finds
in the store. Each acknowledgement is written to a separate file.

The daemon appends to the journal in one thread, and applies it to SQLite in another. Here one thread does both, in
an order that the seed chooses, so that the same case always makes the same system calls. A SQLite job may also run
between the write of a record and its sync, so that one power cut tears both the journal and the WAL.
"""

import os
import shutil
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import msgspec
from msgspec.structs import replace

from peernode.limits import JOURNAL_RETRY_S
from peernode.memory_budget import FULL_BUDGET
from peernode.protocol.core.effects import Stage
from peernode.store.committer import CommitDurable, CommitGroup
from peernode.store.journal import pipeline
from peernode.store.journal.files import JOURNAL_SUFFIXES, JournalFile
from peernode.store.reader import StoreReader

from ..stepped_worker import SteppedWorker
from .plan import COMMIT_META, Plan, ShardedPlan
from .stores import STORES

MUTANT_VARIABLE = "POWER_LOSS_MUTANT"
"""The environment variable that names a mutant, which the recorded processes then apply to themselves."""
STORE = "store"
DATABASE = "store.sqlite"
WAL = f"{STORE}/{DATABASE}-wal"
JOURNALS = tuple(f"{STORE}/{DATABASE}{suffix}" for suffix in JOURNAL_SUFFIXES)
INDEX = f"{STORE}/{DATABASE}-shm"
ACKNOWLEDGED = "acknowledged"
EXIT_STORE_FAILED = 3
"""The exit code of a process that stops because its store failed, as a daemon would."""
SEGMENT_BYTES = 100_000
"""The capacity of a journal file, which a few commits reach."""
SQLITE_SYNC = "sqlite_sync"
"""Stands for the system call with which this build of SQLite syncs files."""
FULL_WRITES = 4
"""The number of consecutive writes that a full disk refuses. That defeats the immediate retry of a transaction."""


class Fault(msgspec.Struct, frozen=True):
    """A fault that strace injects into `count` consecutive uses of the system call `call`, from number `when` on."""

    call: str
    action: str
    when: int
    count: int = 1


FAULTS: dict[str, Callable[[Random], Fault]] = {
    "full": lambda random: Fault(
        "pwrite64", "error=ENOSPC", random.randint(30, 120), random.randint(1, FULL_WRITES)
    ),
    "killed": lambda random: Fault(
        random.choice(["fdatasync", SQLITE_SYNC]), "signal=KILL", random.randint(1, 8)
    ),
    "torn": lambda random: Fault("pwrite64", "signal=KILL", random.randint(20, 120)),
    "failed": lambda random: Fault("fdatasync", "error=EIO", random.randint(3, 8)),
}
"""Fault generators by name: a full disk, a kill before a sync, a kill between writes, and a failed sync."""


class FailedCall(msgspec.Struct, frozen=True):
    """Fails the `when`-th use of `call` in process run number `life`. For `pwrite64`, the disk is full.

    The earlier process runs leave their journal to be replayed. They, and the one run that follows, have no faults.
    """

    life: int
    call: str
    when: int


class Case(msgspec.Struct, frozen=True):
    """All the parameters that determine a recording."""

    seed: int
    commits: int
    faults: tuple[str, ...] = ()
    store: str = "StoreWriter"
    is_read: bool = True
    """Whether a reader sometimes holds a snapshot, which prevents a checkpoint from finishing and grows the WAL."""
    failed_call: FailedCall | None = None
    """A specific call to fail. If set, it replaces the faults that the seed would choose."""
    direct_share: float = 0.15
    """The share of the batches that find the disk nearly full, and bypass the journal unless a segment is open."""

    @property
    def plan(self) -> Plan:
        return (ShardedPlan if self.store == "Sharded" else Plan)(self.seed, self.commits)

    @property
    def process_runs(self) -> list[ProcessRun]:
        """The successive process runs of this case, with the commits divided evenly among them."""
        faults = self._faults()
        return [
            ProcessRun(
                self.commits * number // len(faults), fault, self.is_read and not waits_for_readers(fault)
            )
            for number, fault in enumerate(faults, start=1)
        ]

    def _faults(self) -> list[Fault | None]:
        """Return the fault of each process run, or None. With random faults, the first and last runs have none."""
        if (failed := self.failed_call) is not None:
            fault = Fault(failed.call, "error=EIO", failed.when)
            if failed.call == "pwrite64":
                fault = Fault(failed.call, "error=ENOSPC", failed.when, FULL_WRITES)
            return [fault if life == failed.life else None for life in range(failed.life + 2)]
        random = Random(f"{self.seed}/lives")
        names = random.sample(self.faults, len(self.faults))
        return [None, *(FAULTS[name](random) for name in names), None] if names else [None]


DIRECT = Case(44, 20, store="MovesOften", direct_share=1)
"""Chosen so that in the first process a reader interrupts one checkpoint, and two complete ones follow."""


@dataclass(frozen=True, slots=True)
class ProcessRun:
    """One run of the store process, which exits after `last_commit` unless a fault ends it earlier."""

    last_commit: int
    fault: Fault | None
    has_reader: bool


@dataclass(frozen=True, slots=True)
class CommitBatch:
    """Commits that are queued for the store together."""

    stages: tuple[Stage, ...]
    has_reader: bool
    """Whether a reader holds an earlier snapshot while this batch is stored."""


def waits_for_readers(fault: Fault | None) -> bool:
    """Return whether the fault is a full disk, where the store waits seconds for readers before it checkpoints."""
    return fault is not None and fault.action == "error=ENOSPC"


def commit_batches(stages: tuple[Stage, ...], random: Random) -> Iterator[CommitBatch]:
    """Split the commits into random batches. The first has one commit, as in a daemon that starts."""
    first, size = 0, 1
    while first < len(stages):
        yield CommitBatch(stages[first : first + size], random.random() < 0.3)
        first, size = first + size, random.choice([1, 1, 1, 1, 2, 3, 16])


class Session:
    """The open store of one process run. Raises sqlite3.Error or OSError if the store cannot be opened."""

    def __init__(self, case: Case, number: int, directory: Path) -> None:
        (directory / STORE).mkdir(exist_ok=True)
        self._case, self._number = case, number
        self._ack_fd = os.open(directory / ACKNOWLEDGED, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._writer = STORES[case.store](directory / STORE / DATABASE)
        self._writer.memory = replace(FULL_BUDGET, journal_segment_bytes=SEGMENT_BYTES)
        self._reader = StoreReader(directory / STORE / DATABASE)
        self._reader.on_durable(self._writer.recovery.changes, 1)
        self._random, self._worker = Random(f"{case.seed}/schedule/{number}"), SteppedWorker()
        self._now_s, self._free_bytes = 0.0, 0
        pipeline.JOURNAL_AGE_MAX_S = 5 * JOURNAL_RETRY_S  # so that a short workload applies its journal often
        self._pipeline = pipeline.CommitPipeline(self._writer, self._worker, self, lambda: self._now_s)
        self._pipeline._free_bytes = lambda: self._free_bytes  # type: ignore[method-assign]
        for file in self._writer.journal_files:
            file._sync = partial(self._sync_after_job, file, file._sync)  # type: ignore[method-assign]

    def run(self) -> None:
        """Store the remaining commits of this process run in batches, and close the store."""
        case, process_run = self._case, self._case.process_runs[self._number]
        done = int.from_bytes(self._reader.get_meta(COMMIT_META) or b"")
        stages = case.plan.stages[done : process_run.last_commit]
        with closing(self._reader), closing(self._writer):
            self._pipeline.maintain()
            for batch in commit_batches(stages, Random(f"{case.seed}/{self._number}")):
                with (
                    self._reader.snapshot() if batch.has_reader and process_run.has_reader else nullcontext()
                ):
                    self._reader.connection.execute("SELECT 1 FROM mark").fetchall()
                    self._store(batch.stages)
            if case.failed_call is None or self._number >= case.failed_call.life:
                self._pipeline.finish()

    def on_applied(self, segment: int) -> None:
        pass

    def on_stalled(self, reason: str) -> None:
        pass

    def wait_for_reader(self) -> None:
        pass

    def _store(self, stages: tuple[Stage, ...]) -> None:
        """Commit `stages` in groups. A group that finds the disk full is repeated."""
        self._free_bytes = 0 if self._random.random() < self._case.direct_share else 1 << 40
        while stages:
            queued = iter(stages)
            group = CommitGroup(next(queued), lambda _, queued=queued: next(queued, None))
            if isinstance(group.commit(self._pipeline), CommitDurable):
                os.write(self._ack_fd, b"%d\n" % group.stages[-1].commit_number)
                stages = stages[len(group.stages) :]
            self._now_s += JOURNAL_RETRY_S
            self._pipeline.maintain()
            while self._random.random() < 0.4:
                self._worker.step()
                self._pipeline.maintain()

    def _sync_after_job(self, file: JournalFile, sync: Callable[[], None]) -> None:
        if file.size and self._random.random() < 0.5:  # an empty file is synced by the job itself
            self._worker.step()
        sync()


def run_process(case: Case, number: int, directory: Path) -> int:
    """Execute process run `number` of `case`, and return the exit code."""
    try:
        Session(case, number, directory).run()
    except (sqlite3.Error, OSError) as error:
        print(repr(error), file=sys.stderr)  # omits the path, which would look like a write to that file
        return EXIT_STORE_FAILED
    if (directory / INDEX).exists():
        shutil.copy(directory / INDEX, directory / f"index-{number}")
    return 0


if __name__ == "__main__":
    if MUTANT_VARIABLE in os.environ:
        from pytest import MonkeyPatch

        from .mutants import BUGS

        BUGS[os.environ[MUTANT_VARIABLE]](MonkeyPatch())
    sys.exit(run_process(msgspec.json.decode(sys.argv[1], type=Case), int(sys.argv[2]), Path(sys.argv[3])))
