"""Runs the tests that are marked `long` and all seeds (see sampling.py). Start it with `bin/test --long`.

Further options go to pytest. Each failure is printed with the command that replays it.

The run needs root and the programs that CI installs. `platforms` also needs Debian on x86-64 and micromamba, and
installs nothing: it unpacks its downloads in a temporary directory, or keeps them in the one that
PEERNODE_TEST_DOWNLOADS names. `coverage` includes the daemons and commands that the tests start, unless these are
killed, and enforces no minimum.
"""

import argparse
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

SCALE = ("tests/sim/large_cluster", "tests/sim/churn")
BY_FILE = ("--dist", "loadfile")
NO_TESTS_COLLECTED = 5
"""The exit code of pytest if it has selected nothing."""


class Part(NamedTuple):
    """A named part of the long run: the tests with a `mark` that are in `paths`, but not in `ignored`."""

    description: str
    run_after: str
    """The changes that call for this part."""
    paths: tuple[str, ...]
    options: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    mark: str = "long or seeds"
    is_simulation: bool = False


SUBJECTS = {
    "seeds": Part(
        "all seeds of the simulators",
        "the core or its timing, the store or a bridge",
        ("tests/sim",),
        ("-n", "2"),
        ignored=SCALE,
        mark="seeds",
        is_simulation=True,
    ),
    "mutants": Part(
        "the mutants and the further schedules of the simulators",
        "a simulator or an invariant, or a private name in the core, the store or a bridge",
        ("tests/sim",),
        ("-n", "2"),
        ignored=SCALE,
        mark="long and not seeds",
        is_simulation=True,
    ),
    "scale": Part(
        "clusters of 80 members, and thousands of short-lived writers",
        "membership, gossip or version vectors",
        SCALE,
        ("-n", "2"),
        is_simulation=True,
    ),
    "faults": Part(
        "every claim under every fault, broken catch-ups, all setups of SQLite beside a sender, and stops",
        "replication, a claim, a client or `sql keep`",
        (
            "tests/e2e/claims",
            "tests/e2e/interruption",
            "tests/e2e/bridges/passive",
            "tests/e2e/bridges/test_keep_planned_stops.py",
            "tests/e2e/bridges/test_keep_sender_alarms.py",
            "tests/e2e/docs/test_webapp.py",
        ),
        ("-n", "3"),
    ),
    "year": Part(
        "sixty ordinary events on one installation, for each of three seeds",
        "an alarm, a bridge or a recipe",
        ("tests/e2e/year",),
        ("-s", "-k", "not test_event_alone"),  # that test only replays an event of a failed year
    ),
    "networks": Part(
        "sites behind real routers, and the longest outages of each profile",
        "links, failure detection or the shops recipe",
        ("tests/e2e/nat",),
        ("-n", "3", *BY_FILE),
    ),
    "releases": Part(
        "the guard of every release", "a format or a public name", ("tests/release",), ("-n", "2", *BY_FILE)
    ),
    "inputs": Part(
        "all examples of the property tests, and further cases of the unit and integration tests",
        "a parser, a format, a data structure or the options of a command",
        ("tests/unit", "tests/integration", "tests/checkers"),
        ("-n", "2"),
        mark="long or seeds or hypothesis",
    ),
    "benchmarks": Part(
        "a short run of each benchmark",
        "a benchmark, or a command or client that it uses",
        ("tests/bench",),
        ("-n", "2", *BY_FILE, "--timeout", "900"),
    ),
    "pythons": Part(
        "other Python builds and the oldest dependencies and SQLite",
        "a dependency",
        ("tests/test_environments.py",),
    ),
    "platforms": Part(
        "ARM under emulation, a real systemd, and the Dockerfile",
        "a system call, a unit, the shops recipe, the steps of an upgrade or the image",
        ("tests/platforms",),
    ),
}
PARTS = {
    **SUBJECTS,
    "features": Part(
        "all other tests with real daemons",
        "a bridge, leaves, a frontend, a client or the store; -k selects the feature",
        ("tests",),
        ("-n", "3", *BY_FILE, "--timeout", "900"),
        ignored=tuple(dict.fromkeys(path for part in SUBJECTS.values() for path in part.paths)),
    ),
    "coverage": Part("the line coverage of the fast tier", "the fast tier, or a new feature", ()),
}
"""`features` has whatever the other parts leave, so that a new test is in some part wherever it is."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="bin/test --long",
        description=__doc__,
        epilog="parts:\n"
        + "\n".join(
            f"  {name:12}{part.description}\n{'':14}after a change to {part.run_after}"
            for name, part in PARTS.items()
        ),
        usage="%(prog)s [PART ...] [OPTIONS]",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    words = sys.argv[1:]
    count = next((index for index, word in enumerate(words) if word.startswith("-")), len(words))
    names, (_, options) = words[:count] or [*PARTS], parser.parse_known_args(words[count:])
    if unknown := [name for name in names if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]}; choose from {', '.join(PARTS)}")

    if options and count == 0:
        names.remove("coverage")  # it takes no options for pytest

    def failures_in_lane(is_simulation: bool) -> list[str]:
        return [it for it in names if PARTS[it].is_simulation == is_simulation and not run(it, options)]

    with ThreadPoolExecutor() as pool:
        failed = [name for lane in pool.map(failures_in_lane, (False, True)) for name in lane]
    print(f"bin/test: failed: {', '.join(failed)}" if failed else "bin/test: the long run passed")
    return 1 if failed else 0


def run(name: str, options: list[str]) -> bool:
    """Run one part, and return whether it passed.

    Tests of real processes often wait. Simulations never do, so they run beside them at a low priority.
    """
    part, began_s = PARTS[name], time.monotonic()
    code = subprocess.run(command_of(part, options), check=False).returncode
    has_passed = code == 0 or (code == NO_TESTS_COLLECTED and "-k" in options)
    minutes = (time.monotonic() - began_s) / 60
    print(f"bin/test: {name} {'ok' if has_passed else 'failed'} after {minutes:.1f} minutes", flush=True)
    return has_passed


def command_of(part: Part, options: list[str]) -> list[str]:
    if not part.paths:
        return [sys.executable, "-m", "tests.measure_coverage"]
    command = [sys.executable, "-P", "-m", "pytest", "-q", "--sample", "all", "-m", part.mark]
    command += [*part.paths, *(f"--ignore={path}" for path in part.ignored), *part.options]
    return ["nice", *command, "--timeout", "1800", *options] if part.is_simulation else [*command, *options]


if __name__ == "__main__":
    sys.exit(main())
