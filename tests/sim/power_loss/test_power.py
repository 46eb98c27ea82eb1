"""Tests the real store under simulated power cuts. `python -m tests.sim.power_loss` runs many more."""

import shutil
from itertools import pairwise
from pathlib import Path

import pytest

from .cuts import violation_text, violations
from .disk import Rename, Resize, Sync, SyncFailed, Write
from .recording import Recording, Step, record
from .workload import DATABASE, JOURNALS, STORE, WAL, Case

pytestmark = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")

CUTS = range(100)
FAULTS = ("full", "killed", "torn")


@pytest.mark.seeds(4, sample=2)
def test_a_power_cut_loses_nothing_acknowledged(seed: int, scratch_dir: Path) -> None:
    """After any power cut the store opens, is not corrupt, has no partial commit, and has all acknowledged ones."""
    recording = record(Case(seed, 120, FAULTS), scratch_dir / "recording")
    check_is_eventful(recording)

    failures = [
        violation_text(recording.case, *violation)
        for violation in violations(recording, CUTS, scratch_dir / "image")
    ]
    assert not failures, "\n".join(failures)


def check_is_eventful(recording: Recording) -> None:
    """Assert that the recorded store reused its journal files and its WAL, and was killed twice.

    Power cuts on an idle store would prove nothing.
    """
    steps = recording.steps
    assert sorted(recording.exits) == ["done", "done", "done", "killed", "killed"]
    assert sum(isinstance(step, Sync) and step.name == f"{STORE}/{DATABASE}" for step in steps) > 2
    assert sum(isinstance(step, Write) and (step.name, step.offset) == (WAL, 0) for step in steps) > 2
    assert Resize(WAL, 0) in steps, "the full disk led to no checkpoint"
    writes = [(step.name, step.offset) for step in steps if isinstance(step, Write)]
    assert all(writes.count((journal, 0)) > 1 for journal in JOURNALS)
    assert any(
        isinstance(first, Write)
        and isinstance(second, Write)
        and first.name in JOURNALS
        and second.name == WAL
        for first, second in pairwise(steps)
    ), "SQLite never ran during an append"


def test_the_same_case_makes_the_same_calls(scratch_dir: Path) -> None:
    """Recordings are deterministic, so a seed and the number of a power cut reproduce a violation."""
    case = Case(3, 30, ("killed",))
    first, second = (record(case, scratch_dir / name) for name in ("first", "second"))
    assert [without_data(step) for step in first.steps] == [without_data(step) for step in second.steps]


def without_data(step: Step) -> Step | tuple[str, int, int]:
    """Return the step with any written data replaced by its length, because SQLite salts each WAL randomly."""
    return (step.name, step.offset, len(step.data)) if isinstance(step, Write) else step


@pytest.mark.long
def test_a_power_cut_during_a_migration_loses_nothing(scratch_dir: Path) -> None:
    """A power cut during a schema migration leaves the database migrated or unchanged, and its backup intact."""
    recording = record(Case(1, 40, ("killed", "torn"), store="GoesBack"), scratch_dir / "recording")
    assert Rename(f"{STORE}/{DATABASE}.v1.new", f"{STORE}/{DATABASE}.v1") in recording.steps

    failures = [
        violation_text(recording.case, *violation)
        for violation in violations(recording, CUTS, scratch_dir / "image")
    ]
    assert not failures, "\n".join(failures)


@pytest.mark.long
def test_a_power_cut_loses_no_shard_rows(scratch_dir: Path) -> None:
    """Commits are atomic and durable across all shard replicas, also while dropped ones are purged and erased."""
    recording = record(Case(1, 30, ("killed", "torn"), store="Sharded"), scratch_dir / "recording")
    assert 1 not in recording.plan.contents[-1].replicas, "the first replica was not purged"

    failures = [
        violation_text(recording.case, *violation)
        for violation in violations(recording, CUTS, scratch_dir / "image")
    ]
    assert not failures, "\n".join(failures)


def test_nothing_is_lost_after_a_sync_that_failed(scratch_dir: Path) -> None:
    """The store stops after a failed sync. Commits acknowledged after its restart survive power cuts as usual."""
    recording = record(Case(1, 60, ("failed",)), scratch_dir / "recording")
    assert recording.exits == ("done", "broken", "done")
    assert any(SyncFailed(name) in recording.steps for name in (WAL, *JOURNALS))

    failures = [
        violation_text(recording.case, *violation)
        for violation in violations(recording, CUTS, scratch_dir / "image")
    ]
    assert not failures, "\n".join(failures)
