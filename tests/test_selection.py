"""Every commit runs the same tests, and the long run has all the others."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from . import sampling
from .long import PARTS

ROOT = Path(__file__).parents[1]


class Case:
    """A collected case, as far as the plugin looks at it."""

    def __init__(self, nodeid, *marks, seed=None):
        self.nodeid = nodeid
        self.marks = marks
        self.callspec = SimpleNamespace(params={"seed": seed})

    def iter_markers(self, name):
        return (mark for mark in self.marks if mark.name == name)

    def get_closest_marker(self, name):
        return next(self.iter_markers(name), None)


ONE_FAULT = pytest.mark.long(except_for=["cut"])
SUITE = [
    Case("plain"),
    Case("mutant[a]", pytest.mark.long),
    Case("faults[cut]", ONE_FAULT),
    Case("faults[kill]", ONE_FAULT),
    *(
        Case(f"random[{case.values[0]}-{layout}]", *case.marks, seed=case.values[0])
        for case in sampling.seed_cases(50, sample=2)
        for layout in ("hub", "mesh")
    ),
]


def selected(sample, *arguments, suite=SUITE):
    """Return the ids of the cases that run with this `--sample` and these arguments."""
    hook = SimpleNamespace(pytest_deselected=lambda items: None)
    config = SimpleNamespace(args=arguments, getoption={"sample": sample}.get, hook=hook)
    cases = list(suite)
    sampling.pytest_collection_modifyitems(config, cases)
    return [case.nodeid for case in cases]


def test_samples_differ_only_in_their_seeds():
    """Every sample has the same tests and cases, and as many seeds of each."""
    samples = [selected(text) for text in (None, *"abcdefgh")]
    for sample in samples:
        without_seeds = sorted(re.sub(r"\d+-", "", nodeid) for nodeid in sample)
        assert without_seeds == ["faults[cut]", "plain", *["random[hub]"] * 2, *["random[mesh]"] * 2]
    assert samples[1] != samples[2]


def test_long_cases_run_on_request():
    """`--sample all` runs every case, and a test or case that is named runs although it is marked `long`."""
    assert len(selected("all")) == len(SUITE)
    assert "mutant[a]" in selected(None, "mutant")
    assert "faults[kill]" in selected(None, "faults[kill]")


def test_an_exception_must_name_a_case():
    """A case that is renamed does not leave CI unnoticed."""
    with pytest.raises(pytest.UsageError, match=r"faults\[cut\]"):
        selected(None, suite=[Case("faults[power_cut]", ONE_FAULT)])


def test_the_long_run_has_every_file():
    """For each test file, some part runs its seeds, and some part its tests that are marked `long`."""

    def is_in(path, names):
        return any(path.is_relative_to(name) for name in names)

    assert all((ROOT / name).exists() for part in PARTS.values() for name in part.paths)
    for file in (ROOT / "tests").rglob("test_*.py"):
        path = file.relative_to(ROOT)
        marks = {
            part.mark for part in PARTS.values() if is_in(path, part.paths) and not is_in(path, part.ignored)
        }
        assert marks in (
            {"long or seeds"},
            {"long or seeds or hypothesis"},
            {"seeds", "long and not seeds"},
        ), path
