"""`python -m tests.sim.cluster`: simulate random faults until a CPU time budget is used up.

Each invariant violation is printed with the command that replays it.
"""

import argparse
import sys

from .runs import RunSummary, run_many

SEEDS_PER_REPORT = 500
"""The number of seeds that run between two progress reports."""


def main() -> int:
    options = read_options()
    totals, first = RunSummary(), options.first_seed
    while totals.cpu_s < options.cpu_s:
        for summary in run_many(range(first, first + SEEDS_PER_REPORT), options.jobs):
            totals.add(summary)
            for violation in summary.violations:
                print(violation, flush=True)
        first += SEEDS_PER_REPORT
        print(totals, flush=True)
    return 1 if totals.violations else 0


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.cluster", description=__doc__)
    parser.add_argument("--cpu-s", type=float, default=3600.0, help="stop after this much total CPU time")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=2, help="number of worker processes")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
