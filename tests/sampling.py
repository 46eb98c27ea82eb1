"""A pytest plugin that runs a sample of the cases of a test that has more than CI has time for.

    @pytest.mark.sampled(3)
    @pytest.mark.parametrize("fault", FAULTS)
    def test_claims(fault): ...

`bin/test --long` runs all cases that have the mark. Other runs take three consecutive ones, so that a simulator that
chooses its layout by the remainder of the seed meets different layouts. They start at the first case, or at one that
is derived from the option `--sample`, to which CI passes its commit. `sampled(0)` leaves the cases to the long run. A
case that is named on the command line always runs.
"""

from collections import defaultdict
from random import Random
from shlex import quote

import pytest

ALL = "all"


def seeds(count, *, sample, fast=0, pinned=()):
    """Parametrize a test with `count` seeds, of which CI runs `sample`.

    The first `fast` seeds are in the fast tier. They and the `pinned` seeds run in addition to every sample.
    """

    def marks_of(seed):
        if seed < fast:
            return [pytest.mark.fast]
        return [pytest.mark.slow, *[pytest.mark.sampled(sample)] * (seed not in pinned)]

    cases = [pytest.param(it, marks=marks_of(it)) for it in sorted({*range(count), *pinned})]
    return pytest.mark.parametrize("seed", cases)


def pytest_addoption(parser):
    parser.addoption(
        "--sample", metavar="TEXT", help=f"derive the sample of cases from this text, or run them `{ALL}`"
    )
    parser.addoption(
        "--all-faults", "--all-releases", action="store_const", const=ALL, dest="sample", help="--sample all"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if (text := config.getoption("sample")) == ALL:
        return
    cases_of = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            cases_of[function_of(item.nodeid)].append(item)
    left_out = set()
    for test, cases in cases_of.items():
        [size] = cases[0].get_closest_marker("sampled").args
        left_out |= {*cases} - {*sample_of(cases, size, text and f"{text} {test}")}
    left_out = {item for item in left_out if item.nodeid not in config.args}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def sample_of(cases, size, text):
    """Return `size` consecutive cases, from a position that `text` determines, or from the first without a text."""
    start = Random(text).randrange(len(cases)) if text else 0
    return [*cases[start:], *cases[:start]][:size]


def function_of(nodeid):
    return nodeid.partition("[")[0]


def pytest_terminal_summary(terminalreporter, config):
    """Print the cases that the sample consisted of, and the command that replays each failure."""
    stats, text = terminalreporter.stats, config.getoption("sample")
    if text not in (None, ALL):
        cases_of = defaultdict(list)
        for report in (it for outcome in ("passed", "failed", "xfailed") for it in stats.get(outcome, ())):
            if "sampled" in report.keywords:
                test = function_of(report.nodeid)
                cases_of[test].append(report.nodeid.removeprefix(test))
        for test, cases in sorted(cases_of.items()):
            terminalreporter.write_line(f"sample {text}: {test} {' '.join(cases)}")
    for nodeid in dict.fromkeys(
        it.nodeid for outcome in ("failed", "error") for it in stats.get(outcome, ())
    ):
        terminalreporter.write_line(f"replay: bin/test {quote(nodeid)}")
