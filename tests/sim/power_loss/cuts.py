"""Simulates power cuts at many points of a recording, and reopens each resulting disk image with the same store.

Each image must satisfy these guarantees (`acknowledged` is D1 and D2 of the design, `whole` is D3):

- `opens`: `StoreWriter` and `StoreReader` can open it, whatever the wal-index file contains.
- `integrity`: SQLite's integrity check passes, the two indexes agree, and no row fails its checksum.
- `acknowledged`: it has everything that was acknowledged before the cut: rows, heads, timestamps, runs, records.
- `whole`: it is exactly the result of a prefix of the commits, with none partial or missing. The version vector
  therefore never covers a missing row.
- `no alarm`: the store reports neither a corrupt journal nor lost commits.
- `goes on`: the next commit can be stored and read back, and the journal is empty for the commits after it.
"""

import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

import msgspec

from peernode.protocol.replica.store import CorruptRow
from peernode.store.journal.files import journal_paths
from peernode.store.reader import StoreReader
from peernode.store.schema import open_reader
from peernode.store.writer import StoreWriter

from .disk import SECTORS, Disk, LossModel
from .plan import Contents, IndexesDiffer, read
from .recording import Acknowledged, Recording
from .stores import STORES
from .workload import DATABASE, INDEX, MUTANT_VARIABLE, STORE, Case

SURVIVAL_PROBABILITIES = (0.0, 0.02, 0.5, 0.5, 0.9, 0.98, 1.0)
"""Probabilities that unsynced data survives a power cut. The extremes find bugs that 50 % does not."""

TMPFS = Path("/dev/shm")


class Violation(AssertionError):
    """Raised when the store violates a guarantee after a power cut."""

    def __init__(self, guarantee: str, detail: str) -> None:
        super().__init__(f"{guarantee}: {detail}")
        self.guarantee = guarantee


@dataclass(frozen=True, slots=True)
class PowerCut:
    """One simulated power cut, fully determined by the recorded case and `number`."""

    number: int
    steps_done: int
    """How many recorded steps completed before the power cut."""
    loss_model: LossModel

    @classmethod
    def of(cls, recording: Recording, number: int) -> PowerCut:
        random = Random(f"{recording.case.seed}/cut/{number}")
        steps_done = random.randint(0, len(recording.steps))
        if random.random() < 0.5:
            steps_done = random.choice(recording.durability_points) + random.randint(0, 1)
        loss_model = LossModel(
            random.choice(SURVIVAL_PROBABILITIES), random.choice(SECTORS), random.random() < 0.3
        )
        return cls(number, steps_done, loss_model)


@dataclass(frozen=True, slots=True)
class DiskImage:
    """The files that remain after a power cut, and the last commit that was acknowledged before it."""

    cut: PowerCut
    acknowledged: int
    files: dict[str, bytes]

    def write_to(self, directory: Path) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        (directory / STORE).mkdir(parents=True)
        for name, content in self.files.items():
            (directory / name).write_bytes(content)


def images(recording: Recording, numbers: Iterable[int]) -> Iterator[DiskImage]:
    """Yield the disk image for each numbered power cut, ordered by position in the recording."""
    disk, done, acknowledged = Disk(), 0, 0
    for cut in sorted((PowerCut.of(recording, number) for number in numbers), key=lambda cut: cut.steps_done):
        for step in recording.steps[done : cut.steps_done]:
            if isinstance(step, Acknowledged):
                acknowledged = step.commit
            else:
                disk.apply(step)
        done = cut.steps_done
        random = Random(f"{recording.case.seed}/image/{cut.number}")
        files = disk.after_cut(cut.loss_model, random)
        index = random.choice([None, b"", bytes(1 << 15), random.randbytes(1 << 15), *recording.indexes])
        yield DiskImage(cut, acknowledged, files if index is None else files | {INDEX: index})


def violations(
    recording: Recording, numbers: Iterable[int], directory: Path
) -> Iterator[tuple[DiskImage, Violation]]:
    """Yield the disk image and the violation for each power cut that violates a guarantee."""
    for image in images(recording, numbers):
        image.write_to(directory)
        try:
            check(recording, directory / STORE / DATABASE, image.acknowledged)
        except Violation as violation:
            yield image, violation


def check(recording: Recording, database: Path, acknowledged: int) -> None:
    """Open a database after a power cut, and raise `Violation` if any guarantee does not hold."""
    writer = None
    try:
        writer = STORES[recording.case.store](database)
        reader = StoreReader(database)
    except (sqlite3.Error, msgspec.DecodeError, UnicodeDecodeError, CorruptRow) as error:
        if writer is not None:
            writer.close()
        raise Violation("opens", str(error)) from error
    plan = recording.plan
    try:
        check_integrity(database)
        contents = read(reader)
        if contents.commit > len(plan.stages):
            raise Violation("integrity", f"there is no commit {contents.commit}")
        if contents.commit < acknowledged:
            raise Violation("acknowledged", f"{acknowledged} was, and the store is at {contents.commit}")
        require_equal("whole", plan.contents[contents.commit], contents)
        check_recovery(writer)
        if contents.commit < len(plan.stages):
            writer.apply([plan.stages[contents.commit]])
            require_equal("goes on", plan.contents[contents.commit + 1], read(reader))
    except (sqlite3.Error, msgspec.DecodeError, CorruptRow, IndexesDiffer) as error:
        raise Violation("integrity", str(error)) from error
    finally:
        writer.close()
        reader.close()


def check_recovery(writer: StoreWriter) -> None:
    if writer.recovery.has_gap or writer.commits_lost:
        raise Violation("no alarm", f"{writer.commits_lost} commits are reported as lost")
    if any(path.stat().st_size for path in journal_paths(writer.path)):
        raise Violation("goes on", "the journal is not empty after the replay")


def check_integrity(database: Path) -> None:
    connection = open_reader(database)
    try:
        rows = connection.execute("PRAGMA integrity_check").fetchall()
    finally:
        connection.close()
    if rows != [("ok",)]:
        raise Violation("integrity", "; ".join(line for (line,) in rows))


def require_equal(guarantee: str, expected: Contents, actual: Contents) -> None:
    if different := expected.differences(actual):
        raise Violation(guarantee, f"commit {expected.commit} leaves other {', '.join(different[:5])}")


def violation_text(case: Case, image: DiskImage, violation: Violation) -> str:
    """Return a description of a violation, with the command that reproduces it."""
    options = f"--seed {case.seed} --cut {image.cut.number} --commits {case.commits} --store {case.store}"
    options += f" --direct-share {case.direct_share}"
    if MUTANT_VARIABLE in os.environ:
        options += f" --mutant {os.environ[MUTANT_VARIABLE]}"
    faults = " ".join(("--faults", *case.faults)) if case.faults else "--faults"
    if (failed := case.failed_call) is not None:
        faults = f"--fail {failed.life} {failed.call} {failed.when}"
    readers_option = "" if case.is_read else " --no-readers"
    return f"{violation}\n  after {image.cut}\n  again: python -m {__package__} {options} {faults}{readers_option}"


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a temporary directory, in memory if possible, because the tests create hundreds of files."""
    has_tmpfs = TMPFS.is_dir() and os.access(TMPFS, os.W_OK)
    with tempfile.TemporaryDirectory(prefix="pn-", dir=TMPFS if has_tmpfs else None) as path:
        yield Path(path)
