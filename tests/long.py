"""Runs every case of which CI runs only a sample (see sampling.py). Start it with `bin/test --long`.

Further options go to pytest. Each failure is printed with the command that replays it.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

SCALE = ("tests/sim/large_cluster", "tests/sim/churn")


class Part(NamedTuple):
    """A named part of the long run, with its arguments for pytest."""

    description: str
    arguments: tuple[str, ...]
    is_simulation: bool = False
    mark: str = "sampled"


PARTS = {
    "faults": Part(
        "every claim under every fault, broken catch-ups, all setups of SQLite beside a sender, and stops",
        (
            *("-n", "3", "tests/e2e/claims", "tests/e2e/interruption", "tests/e2e/bridges/passive"),
            "tests/e2e/bridges/test_keep_planned_stops.py",
            "tests/e2e/bridges/test_keep_sender_alarms.py",
            "tests/e2e/docs/test_webapp.py",
        ),
    ),
    "year": Part(
        "sixty ordinary events on one installation, for each of three seeds",
        ("-s", "tests/e2e/year", "-k", "whole_year or mutant"),
        mark="",  # `--seed` marks no case as sampled
    ),
    "networks": Part("sites behind real routers", ("-n", "3", "--dist", "loadfile", "tests/e2e/nat")),
    "releases": Part("the guard of every release", ("-n", "2", "--dist", "loadfile", "tests/release")),
    "pythons": Part("other Python builds and the oldest dependencies", ("tests/test_environments.py",)),
    "platforms": Part("ARM under emulation, a real systemd, and the Dockerfile", ("tests/platforms",)),
    "rotation": Part(
        "the costly tests and the variants that take turns in CI",
        ("-n", "3", "--dist", "loadfile", "--timeout", "900"),
        mark="(rotating or variant) and not sampled",
    ),
    "inputs": Part(
        "all examples of the property tests, and all seeds of tests outside the simulators",
        ("-n", "2", "tests/unit", "tests/integration", "tests/e2e/leaves"),
        mark="hypothesis or sampled",
    ),
    "seeds": Part("all seeds", ("-n", "2", "tests/sim", *(f"--ignore={it}" for it in SCALE)), True),
    "scale": Part("large clusters and many writers", ("-n", "2", *SCALE), True),
}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="bin/test --long",
        description=__doc__,
        epilog="parts:\n" + "\n".join(f"  {name:10}{part.description}" for name, part in PARTS.items()),
        usage="%(prog)s [PART ...] [OPTIONS]",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    words = sys.argv[1:]
    count = next((index for index, word in enumerate(words) if word.startswith("-")), len(words))
    names, (_, options) = words[:count] or [*PARTS], parser.parse_known_args(words[count:])
    if unknown := [name for name in names if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]}; choose from {', '.join(PARTS)}")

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
    command = [
        sys.executable,
        "-P",
        "-m",
        "pytest",
        "-q",
        "--sample",
        "all",
        "-m",
        part.mark,
        *part.arguments,
    ]
    if part.is_simulation:
        command = ["nice", *command, "--timeout", "1800"]
    has_passed = subprocess.run([*command, *options], check=False).returncode == 0
    minutes = (time.monotonic() - began_s) / 60
    print(f"bin/test: {name} {'ok' if has_passed else 'failed'} after {minutes:.1f} minutes", flush=True)
    return has_passed


if __name__ == "__main__":
    sys.exit(main())
