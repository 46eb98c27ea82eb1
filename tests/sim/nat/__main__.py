"""python -m tests.sim.nat: random faults in clusters with sites behind NAT. The same seed gives the same run."""

import argparse
import sys

from ..cluster.checks import Violation
from .random_runs import RandomRun


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="the number of runs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options, failed, links = parser.parse_args(), 0, 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            (swarm := RandomRun(seed)).run()
        except Violation as violation:
            failed += 1
            print(f"seed {seed}: {violation}", flush=True)
        links += swarm.stats["relayed links"]
    print(f"{options.seeds} runs with {links} relayed links, {failed} failed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
