"""Mutation tests: each broken store, and each disk that ignores syncs, must violate the expected guarantee."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from .cuts import violations
from .disk import Sync, SyncDirectory
from .recording import Recording, Step, record
from .test_failed_syncs import DIRECT, failed_checkpoints, failed_syncs
from .workload import DATABASE, JOURNALS, STORE, WAL, Case, FailedCall

pytestmark = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")

CUTS = range(80)
SEED = 1
CORRUPTION = {"opens", "integrity"}

MUTANTS = [
    (Case(SEED, 40, store="CommitsLater"), {"acknowledged"}),
    (Case(SEED, 40, store="CommitsInHalves"), {"whole"}),
    (Case(SEED, 15, store="ShardedSeparately"), {"whole"}),
    (Case(2, 40, store="CheckpointsUnsynced"), CORRUPTION),
    (Case(SEED, 40, store="StartsClean"), {"acknowledged"}),
    (Case(SEED, 40, store="KeepsAJournal", is_read=False), {"acknowledged"}),
    (Case(SEED, 40, store="KeepsItsJournalInMemory", is_read=False), CORRUPTION),
    (Case(SEED, 20, store="AppendsUnsynced"), {"acknowledged"}),
    (Case(SEED, 20, store="EmptiesTooEarly"), {"acknowledged"}),
    (Case(44, 20, store="EmptiesBeforeReplay", failed_call=FailedCall(1, "fsync", 1)), {"acknowledged"}),
    (Case(SEED, 20, store="KeepsReplayedRecords"), {"goes on"}),
    (Case(SEED, 40, store="HasNoChecksums"), {"opens", "whole"}),
    (Case(SEED, 20, store="SkipsDirectorySync"), {"acknowledged"}),
    (Case(SEED, 20, store="ReplaysOneFile"), {"acknowledged"}),
    (Case(SEED, 20, store="CountsBeforeSync"), {"no alarm"}),
]


def violated_guarantees(recording: Recording, directory: Path) -> set[str]:
    return {violation.guarantee for _, violation in violations(recording, CUTS, directory / "image")}


def violates(recording: Recording, guarantees: set[str], directory: Path) -> bool:
    return any(it.guarantee in guarantees for _, it in violations(recording, CUTS, directory / "image"))


@pytest.mark.parametrize(("case", "promises"), MUTANTS, ids=[case.store for case, _ in MUTANTS])
def test_a_broken_store_is_caught(case: Case, promises: set[str], scratch_dir: Path) -> None:
    """Each mutant violates the expected guarantee after some power cut."""
    assert violates(record(case, scratch_dir / "recording"), promises, scratch_dir)


def test_ignoring_a_failed_checkpoint_corrupts_the_database(scratch_dir: Path) -> None:
    """After a checkpoint that a reader has interrupted, a failed sync of the database cannot be made up for."""
    mutant = Case(DIRECT.seed, DIRECT.commits, store="IgnoresFailedCheckpoints", direct_share=1)
    recordings = (
        record(case, scratch_dir / "recording") for case, _ in failed_checkpoints(mutant, scratch_dir)
    )
    assert any(violates(recording, CORRUPTION, scratch_dir) for recording in recordings)


def test_repeating_a_failed_sync_of_the_journal_loses_commits(scratch_dir: Path) -> None:
    """The second sync succeeds without writing the record."""
    cases = failed_syncs(Case(44, 20, store="IgnoresFailedAppends"), 0, scratch_dir)
    _emptying, first_append, *_ = (case for case, name in cases if name == JOURNALS[1])
    assert violates(record(first_append, scratch_dir / "recording"), {"acknowledged"}, scratch_dir)


def test_synchronous_normal_loses_acknowledged_commits(scratch_dir: Path) -> None:
    """`synchronous=NORMAL` loses acknowledged commits without corruption, and the checks distinguish the two."""
    recording = record(Case(2, 80, store="SyncsAtCheckpoints"), scratch_dir / "recording")
    assert violated_guarantees(recording, scratch_dir) == {"acknowledged"}


def test_synchronous_off_corrupts_the_database(scratch_dir: Path) -> None:
    """`synchronous=OFF` corrupts the database, in addition to losing acknowledged commits."""
    recording = record(Case(2, 120, store="NeverSyncs", is_read=False), scratch_dir / "recording")
    violated = violated_guarantees(recording, scratch_dir)
    assert "acknowledged" in violated
    assert CORRUPTION & violated


IGNORED_SYNCS: dict[str, tuple[Callable[[Step], bool], set[str]]] = {
    "of the journal": (lambda step: step in map(Sync, JOURNALS), {"acknowledged"}),
    "of the WAL": (lambda step: step == Sync(WAL), {"acknowledged"}),
    "of the database": (lambda step: step == Sync(f"{STORE}/{DATABASE}"), CORRUPTION),
    "of the directory": (lambda step: isinstance(step, SyncDirectory), {"acknowledged"}),
}


@pytest.mark.parametrize("syncs", IGNORED_SYNCS)
def test_a_disk_that_ignores_syncs_is_caught(syncs: str, shipped: Recording, scratch_dir: Path) -> None:
    """The real store needs the syncs of each file and of the directory: omitting any kind violates a guarantee."""
    is_ignored, promises = IGNORED_SYNCS[syncs]
    without_syncs = replace(shipped, steps=tuple(step for step in shipped.steps if not is_ignored(step)))
    assert violates(without_syncs, promises, scratch_dir)


@pytest.fixture(scope="module")
def shipped(tmp_path_factory: pytest.TempPathFactory) -> Recording:
    """Record the real store without readers, so that a checkpoint completes midway in every SQLite version."""
    return record(Case(2, 120, is_read=False), tmp_path_factory.mktemp("shipped") / "recording")
