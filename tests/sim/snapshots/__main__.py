"""Runs random schedules in which nodes join from snapshots, and prints each violated invariant."""

import argparse
import sys
from collections import Counter

from ..cluster.checks import Violation
from .simulation import LateJoinRun


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.snapshots", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first-seed", type=int, default=0)
    options, totals = parser.parse_args(), Counter[str]()
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        run = LateJoinRun(seed)
        try:
            run.run()
        except Violation as violation:
            totals["violations"] += 1
            print(f"seed {seed}: {str(violation).splitlines()[0]}", flush=True)
        totals += run.stats
    names = ("violations", "blocks", "crashes", "manifests", *sorted(it for it in totals if "snapshot" in it))
    print(", ".join(f"{name} {totals[name]}" for name in names))
    return 1 if totals["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
