"""A pytest plugin that runs a sample of the cases of a test that has more than CI has time for.

    @pytest.mark.sampled(3)
    @pytest.mark.parametrize("fault", FAULTS)
    def test_claims(fault): ...

    @pytest.mark.seeds(200, sample=4)
    def test_random_faults(seed): ...

`bin/test --long` runs all cases. Other runs take consecutive ones, so that a simulator that chooses its layout by the
remainder of the seed meets different layouts. They start at the first case, or at one that is derived from the option
`--sample`, to which CI passes its commit. `sampled(0)` leaves the cases to the long run. A case that is named on the
command line always runs.

The cases of all tests that are marked `rotating` form one list. Under `--sample`, every `ROTATION`th of them runs,
and otherwise all do.
"""

from collections import defaultdict
from random import Random
from shlex import quote

import pytest

ALL = "all"
ROTATION = 12


def pytest_addoption(parser):
    parser.addoption(
        "--sample", metavar="TEXT", help=f"derive the sample of cases from this text, or run them `{ALL}`"
    )
    parser.addoption(
        "--all-faults", "--all-releases", action="store_const", const=ALL, dest="sample", help="--sample all"
    )
    parser.addoption("--seed", type=int, help="run the tests that are marked `seeds` with this seed only")
    parser.addoption("--seeds", type=int, help="run the tests that are marked `seeds` with this many seeds")


def pytest_generate_tests(metafunc):
    if (seeds := metafunc.definition.get_closest_marker("seeds")) is None:
        return
    seed, count = metafunc.config.getoption("--seed"), metafunc.config.getoption("--seeds")
    if seed is not None:
        metafunc.parametrize("seed", [seed])
    else:
        metafunc.parametrize("seed", range(count) if count else seed_cases(*seeds.args, **seeds.kwargs))


def one_of(metafunc, variants):
    """Return one variant of a test, which `--sample` selects, or all in the long run and for a test that is named."""
    text, test = metafunc.config.getoption("sample"), metafunc.definition.nodeid
    if text == ALL or any(it.partition("[")[0] == test for it in metafunc.config.args):
        return [pytest.param(it, marks=pytest.mark.variant) for it in variants]
    return [Random(f"{text} {test}").choice(variants)]


def seed_cases(count, *, sample, fast=0, pinned=()):
    """Return `count` seeds. The first `fast` are in the fast tier. They and the `pinned` ones are in every run."""

    def marks_of(seed):
        if seed < fast:
            return [pytest.mark.fast]
        return [pytest.mark.slow] if seed in pinned else [pytest.mark.slow, pytest.mark.sampled(sample)]

    return [pytest.param(seed, marks=marks_of(seed)) for seed in sorted({*range(count), *pinned})]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if (text := config.getoption("sample")) == ALL:
        return
    groups = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            groups[group_of(item)].append(item)
    left_out = set()
    for group, cases in groups.items():
        [size] = cases[0].get_closest_marker("sampled").args
        start = Random(f"{text} {group}").randrange(len(cases)) if text else 0
        left_out.update([*cases[start:], *cases[:start]][size:])
    if text:
        rotating = [item for item in items if item.get_closest_marker("rotating")]
        left_out.update({*rotating} - {*rotating[Random(text).randrange(ROTATION) :: ROTATION]})
    left_out = {item for item in left_out if item.nodeid not in config.args}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def group_of(item):
    """Name the cases from which one sample is drawn: those of a test, or those that differ only in their seed."""
    if item.get_closest_marker("seeds"):
        return item.nodeid.replace(f"[{item.callspec.params['seed']}", "[", 1)
    return item.nodeid.partition("[")[0]


def pytest_terminal_summary(terminalreporter, config):
    """Print the cases that the sample consisted of, and the command that replays each failure."""

    def reports_of(*outcomes):
        return [report for outcome in outcomes for report in terminalreporter.stats.get(outcome, ())]

    if (text := config.getoption("sample")) not in (None, ALL):
        cases_of = defaultdict(list)
        for report in reports_of("passed", "failed", "xfailed"):
            if {"sampled", "rotating"} & {*report.keywords}:
                test, _, case = report.nodeid.removesuffix("]").partition("[")
                cases_of[test].append(case or "runs")
        for test, cases in sorted(cases_of.items()):
            terminalreporter.write_line(f"sample {text}: {test}: {', '.join(cases)}")
    options = [
        f"{it} {config.getoption(it)}" for it in ("--seed", "--seeds") if config.getoption(it) is not None
    ]
    for nodeid in dict.fromkeys(report.nodeid for report in reports_of("failed", "error")):
        terminalreporter.write_line(" ".join(["replay: bin/test", quote(nodeid), *options]))
