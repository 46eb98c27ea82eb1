"""Fails each fsync of the store in turn, and writes to each file. A failed fsync drops the data that it covers."""

import shutil
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest

from ...e2e.harness.system_calls import sqlite_sync_call
from .cuts import scratch_directory, violation_text, violations
from .disk import SyncDirectoryFailed, SyncFailed
from .recording import Acknowledged, Recording, cases_that_fail, failed_checkpoints, failed_syncs, record
from .workload import DATABASE, DIRECT, JOURNALS, STORE, WAL, Case

pytestmark = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")

JOURNALED = Case(44, 20, store="MovesOften")
CUTS = range(10)
DIRECTORY, DATABASE_FILE = STORE, f"{STORE}/{DATABASE}"
DATA_FILES = {DATABASE_FILE, WAL, *JOURNALS}
SYNCED_FILES = (
    {*DATA_FILES, f"{DATABASE_FILE}-journal", DIRECTORY},
    {f"{WAL}.new", WAL, *JOURNALS, DIRECTORY},
)
"""The files that the first process syncs, and those that the second one syncs until it has replayed the journal."""


@cache
def syncs_of(life: int) -> list[tuple[Case, str]]:
    with scratch_directory() as directory:
        cases = failed_syncs(JOURNALED, life, directory)
    if life:
        del cases[[name for _, name in cases].index(JOURNALS[1]) + 1 :]
    assert {name for _, name in cases} == SYNCED_FILES[life]
    return cases


@pytest.mark.long(except_for=["0-store"])
@pytest.mark.parametrize(
    ("life", "file"), [(life, it) for life in (0, 1) for it in sorted(SYNCED_FILES[life])]
)
@pytest.mark.timeout(1800)  # each sync of the file needs its own recording
def test_nothing_is_lost_whichever_sync_fails(life: int, file: str, scratch_dir: Path) -> None:
    """The store stops on a failed sync, even in a replay, and restarts. No power cut loses acknowledged data."""
    check_failed_syncs(syncs_of(life), file, scratch_dir)


@pytest.mark.long
def test_nothing_is_lost_if_an_interrupted_checkpoint_fails(scratch_dir: Path) -> None:
    """A failed sync of the database stops the store, also when commits bypass the journal."""
    check_failed_syncs(failed_checkpoints(DIRECT, scratch_dir), DATABASE_FILE, scratch_dir)


@pytest.mark.long
@pytest.mark.parametrize(("life", "files"), [(0, DATA_FILES), (1, {WAL})], ids=["running", "replaying"])
def test_nothing_is_lost_whichever_file_finds_the_disk_full(
    life: int, files: set[str], scratch_dir: Path
) -> None:
    """The store survives refused writes to each of its files, and stores all commits once there is space."""
    cases = cases_that_fail(Case(44, 20, store="MovesOften", is_read=False), life, scratch_dir / "recording")
    for file in sorted(files):
        writes = [case for case, name in cases if name == file and case.failed_call.call == "pwrite64"]
        recording = record(writes[1 if life else len(writes) // 2], scratch_dir / "recording")
        assert recording.calls[recording.case.failed_call] == file
        assert set(recording.exits) == {"done"} and Acknowledged(20) in recording.steps
        check_cuts(recording, scratch_dir)


def check_failed_syncs(cases: list[tuple[Case, str]], file: str, directory: Path) -> None:
    for (_, previous_name), (case, name) in pairwise([(None, ""), *cases]):
        if name != file:
            continue
        recording = record(case, directory / "recording")
        assert failed_paths(recording) == {name}
        # SQLite syncs the directory after the first sync of its own logs, and ignores a failure. The store does not
        # rely on those syncs.
        is_redundant = name == DIRECTORY and previous_name in (WAL, f"{DATABASE_FILE}-journal")
        is_redundant &= case.failed_call.call == sqlite_sync_call()
        assert recording.exits[case.failed_call.life] == "broken" or is_redundant, case
        check_cuts(recording, directory)


def check_cuts(recording: Recording, directory: Path) -> None:
    failures = [
        violation_text(recording.case, *it) for it in violations(recording, CUTS, directory / "image")
    ]
    assert not failures, "\n".join(failures)


def failed_paths(recording: Recording) -> set[str]:
    """Return the files and directories whose sync failed in the recording."""
    files = {step.name for step in recording.steps if isinstance(step, SyncFailed)}
    return files | {DIRECTORY for step in recording.steps if isinstance(step, SyncDirectoryFailed)}
