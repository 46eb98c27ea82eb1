"""A pytest plugin that leaves the tests for which CI has no time to `bin/test --long`.

    @pytest.mark.long
    def test_mutant_is_caught(mutant): ...

    @pytest.mark.long(except_for=["power_cut"])
    @pytest.mark.parametrize("fault", FAULTS)
    def test_claims(fault): ...

    @pytest.mark.seeds(200, sample=4)
    def test_random_faults(seed): ...

`long` marks a module, a test or a `pytest.param`. The cases whose ids are in `except_for` stay in the slow tier.

A test that is marked `seeds` runs with consecutive seeds, so that a simulator that chooses its layout by the
remainder of the seed meets different layouts. They start at the first seed, or at one that is derived from the option
`--sample`, to which CI passes its commit. Nothing else depends on that option: every commit runs the same tests.

`--sample all` runs every case. So does naming a case on the command line. A test that is marked `long` also runs
if it is named, or if `--seed` or `--seeds` applies to it.
"""

from collections import defaultdict
from random import Random
from shlex import quote

import pytest

ALL = "all"


def pytest_addoption(parser):
    parser.addoption(
        "--sample", metavar="TEXT", help=f"derive the seeds from this text; `{ALL}` runs every case"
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


def seed_cases(count, *, sample, fast=0, pinned=()):
    """Return `count` seeds. The first `fast` are in the fast tier. They and the `pinned` ones are in every run."""

    def marks_of(seed):
        if seed < fast:
            return [pytest.mark.fast]
        return [pytest.mark.slow] if seed in pinned else [pytest.mark.slow, pytest.mark.drawn_seed(sample)]

    return [pytest.param(seed, marks=marks_of(seed)) for seed in sorted({*range(count), *pinned})]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if not any("[" in argument for argument in config.args):  # otherwise a test may lack some of its cases
        check_exceptions(items)
    if (text := config.getoption("sample")) == ALL:
        return
    left_out = {item for item in items if is_long(item) and not is_requested(item, config)}
    left_out.update(undrawn_seeds([item for item in items if item not in left_out], text))
    left_out = {item for item in left_out if item.nodeid not in config.args}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def function_of(item):
    return item.nodeid.partition("[")[0]


def case_of(item):
    return item.nodeid.partition("[")[2].removesuffix("]")


def is_long(item):
    """Return whether only the long run has this case."""
    return any(case_of(item) not in mark.kwargs.get("except_for", ()) for mark in item.iter_markers("long"))


def is_requested(item, config):
    """Return whether the command line names this test, or gives it seeds."""
    has_seeds = any(config.getoption(option) is not None for option in ("--seed", "--seeds"))
    return function_of(item) in config.args or (has_seeds and item.get_closest_marker("seeds") is not None)


def check_exceptions(items):
    """Refuse an `except_for` that names no case, because renaming a case would otherwise take it out of CI."""
    named = {
        f"{function_of(item)}[{case}]"
        for item in items
        for mark in item.iter_markers("long")
        for case in mark.kwargs.get("except_for", ())
    }
    if missing := named - {item.nodeid for item in items}:
        raise pytest.UsageError(f"`except_for` names cases that do not exist: {', '.join(sorted(missing))}")


def undrawn_seeds(items, text):
    """Yield the cases that are not in the sample, which is drawn from cases that differ only in their seed."""
    groups = defaultdict(list)
    for item in items:
        if item.get_closest_marker("drawn_seed"):
            seed = item.callspec.params["seed"]
            others = case_of(item).split("-")
            others.remove(str(seed))
            groups[f"{function_of(item)}[{'-'.join(others)}]"].append(item)
    for group, cases in groups.items():
        [size] = cases[0].get_closest_marker("drawn_seed").args
        start = Random(f"{text} {group}").randrange(len(cases)) if text else 0
        yield from [*cases[start:], *cases[:start]][size:]


def pytest_terminal_summary(terminalreporter, config):
    """Print the seeds that the sample consisted of, and the command that replays each failure."""

    def reports_of(*outcomes):
        return [report for outcome in outcomes for report in terminalreporter.stats.get(outcome, ())]

    if (text := config.getoption("sample")) not in (None, ALL):
        cases_of = defaultdict(list)
        for report in reports_of("passed", "failed", "xfailed"):
            if "drawn_seed" in report.keywords:
                test, _, case = report.nodeid.removesuffix("]").partition("[")
                cases_of[test].append(case)
        for test, cases in sorted(cases_of.items()):
            terminalreporter.write_line(f"sample {text}: {test}: {', '.join(cases)}")
    elif (
        text is None and config.getoption("--tier") == "full" and any(map(is_long, reports_of("deselected")))
    ):
        terminalreporter.write_line(f"tests that are marked `long` were left out; --sample {ALL} runs them")
    options = [
        f"{it} {config.getoption(it)}" for it in ("--seed", "--seeds") if config.getoption(it) is not None
    ]
    for nodeid in dict.fromkeys(report.nodeid for report in reports_of("failed", "error")):
        terminalreporter.write_line(" ".join(["replay: bin/test", quote(nodeid), *options]))
