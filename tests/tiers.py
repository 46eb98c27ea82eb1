"""A pytest plugin that divides the tests into a fast tier and a slow tier.

Tests that start processes or run simulations are slow unless they are marked `fast`. All other tests are fast unless
they are marked `slow` or `long`. A new end-to-end test therefore cannot lengthen `bin/test` by accident.
"""

import re
from pathlib import Path

import pytest

from peernode.client import PeernodeError
from peernode.runtime.fault_injection import CANNOT_FILTER_PACKETS
from peernode.sandbox import ClusterError

SLOW_DIRECTORIES = [Path(__file__).with_name(name) for name in ("bench", "checkers", "e2e", "sim")]
SIMULATIONS = Path(__file__).with_name("sim")
RUN_FIRST = [
    Path(__file__).parent / name
    for name in (
        "release/test_old_tests.py",
        "release/test_old_nodes.py",
        "sim/power_loss/test_failed_syncs.py",
    )
]
"""Test files that take minutes and would come last. They start first, so that no core is idle at the end."""


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("fast", "slow", "full"), default="full", help="which tests to run")
    parser.addoption("--no-skips", action="store_true", help="fail a test that would be skipped, as CI does")


def is_slow_by_default(path):
    return any(path.is_relative_to(directory) for directory in SLOW_DIRECTORIES)


def tier_of(item):
    """Return the tier of a test. `slow` and `long` take precedence, so that they can exempt some fast cases."""
    if item.get_closest_marker("slow") or item.get_closest_marker("long"):
        return "slow"
    return "fast" if item.get_closest_marker("fast") or not is_slow_by_default(item.path) else "slow"


def pytest_ignore_collect(collection_path, config):
    """Do not import modules without fast tests: pytest rewrites each one, in every worker."""
    is_slow_module = collection_path.match("test_*.py") and is_slow_by_default(collection_path)
    if config.getoption("--tier") == "fast" and is_slow_module:
        return None if re.search(r"mark\.fast|\bfast=", collection_path.read_text()) else True
    return None


def pytest_collection_modifyitems(config, items):
    if (tier := config.getoption("--tier")) != "full":
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]
    positions = interleaved(dict.fromkeys(item.path for item in items))
    items.sort(key=lambda item: (item.path not in RUN_FIRST, positions[item.path], item.path))


def interleaved(paths):
    """Return a position from 0 to 1 for each file, which spreads the simulations evenly among the other files.

    Simulations never wait, so they use the CPU time that tests of real processes leave.
    """
    simulations = [path for path in paths if path.is_relative_to(SIMULATIONS)]
    others = [path for path in paths if path not in simulations]
    return {path: index / len(group) for group in (simulations, others) for index, path in enumerate(group)}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Skip a test that makes real daemons lose some packets if the kernel does not let this user do that."""
    try:
        return (yield)
    except (ClusterError, PeernodeError) as error:
        if "may not attach a filter" in str(error):  # released daemons need the filter for a complete cut too
            pytest.skip(CANNOT_FILTER_PACKETS)
        raise


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.skipped and not hasattr(report, "wasxfail") and item.config.getoption("--no-skips"):
        report.outcome, report.longrepr = "failed", f"{report.longrepr[-1]} (--no-skips makes this a failure)"
    return report
