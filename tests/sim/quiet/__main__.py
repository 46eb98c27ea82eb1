"""python -m tests.sim.quiet: one fault after a long idle time, for each seed. The same seed gives the same run."""

import argparse
import sys
from collections import Counter

from ..cluster.checks import Violation
from .simulation import QuietSwarm


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="the number of runs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options, failed, faults = parser.parse_args(), 0, Counter()
    for seed in range(options.first, options.first + options.seeds):
        try:
            faults[QuietSwarm.of(seed).run()] += 1
        except Violation as violation:
            failed += 1
            print(f"seed {seed}: {violation}", flush=True)
    print(f"{options.seeds} runs, {failed} failed; passed: {dict(faults)}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
