"""`python -m tests.sim.leaves`: play random schedules of members and leaves, and print each violation."""

import argparse
import sys
import time

from ..cluster.checks import Violation
from .runs import play


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.leaves", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    options, failures = parser.parse_args(), 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            play(seed)
        except Violation as violation:
            failures += 1
            print(violation, flush=True)
    print(f"{options.seeds - failures} of {options.seeds} seeds hold, in {time.process_time():.0f} s of CPU")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
