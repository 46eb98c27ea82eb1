"""Mutation tests: each broken store, and each disk that ignores syncs, must violate the expected guarantee."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from ..mutation import mutants_of
from . import mutants
from .cuts import violations
from .disk import Sync, SyncDirectory
from .recording import Recording, Step, record
from .workload import DATABASE, JOURNALS, MUTANT_VARIABLE, STORE, WAL, Case

pytestmark = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(mutants.__name__), ids=str)
def test_mutant_is_caught(mutant, monkeypatch):
    """Each mutant violates its guarantee after some power cut."""
    monkeypatch.setenv(MUTANT_VARIABLE, str(mutant))
    mutant.assert_caught()


IGNORED_SYNCS: dict[str, tuple[Callable[[Step], bool], set[str]]] = {
    "of the journal": (lambda step: step in map(Sync, JOURNALS), {"acknowledged"}),
    "of the WAL": (lambda step: step == Sync(WAL), {"acknowledged"}),
    "of the database": (lambda step: step == Sync(f"{STORE}/{DATABASE}"), {"opens", "integrity"}),
    "of the directory": (lambda step: isinstance(step, SyncDirectory), {"acknowledged"}),
}


@pytest.mark.parametrize("syncs", IGNORED_SYNCS)
def test_a_disk_that_ignores_syncs_is_caught(syncs: str, shipped: Recording, scratch_dir: Path) -> None:
    """The real store needs the syncs of each file and of the directory: omitting any kind violates a guarantee."""
    is_ignored, promises = IGNORED_SYNCS[syncs]
    without_syncs = replace(shipped, steps=tuple(step for step in shipped.steps if not is_ignored(step)))
    assert any(
        it.guarantee in promises for _, it in violations(without_syncs, mutants.CUTS, scratch_dir / "image")
    )


@pytest.fixture(scope="module")
def shipped(tmp_path_factory: pytest.TempPathFactory) -> Recording:
    """Record the real store without readers, so that a checkpoint completes midway in every SQLite version."""
    return record(Case(2, 120, is_read=False), tmp_path_factory.mktemp("shipped") / "recording")
