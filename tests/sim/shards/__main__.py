"""Run random schedules of a sharded keyspace: `python -m tests.sim.shards --seeds 1000`."""

import argparse
import sys
import time
from collections import Counter
from itertools import product

from ..cluster.checks import Violation
from .claim_runs import ClaimRun
from .runs import RandomRun

SCHEDULES = {"moves": RandomRun, "claims": ClaimRun}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.shards", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--trace", action="store_true", help="print faults, log events and stored rows")
    parser.add_argument("--only", choices=SCHEDULES, help="run one of the two schedules of each seed")
    args = parser.parse_args()
    totals: Counter[str] = Counter()
    failed: set[int] = set()
    for seed, kind in product(
        range(args.first, args.first + args.seeds), [args.only] if args.only else SCHEDULES
    ):
        run, has_passed = SCHEDULES[kind](seed), False
        try:
            totals += run.play()
            has_passed = True
        except Violation as violation:
            failed.add(seed)
            print(violation)
        finally:
            for event in run.cluster.trace if args.trace else ():
                print(*event)
            if not has_passed:
                print(f"  replay: {parser.prog} --only {kind} --first {seed} --trace", flush=True)
    print(f"{len(failed)} of {args.seeds} seeds failed in {time.process_time():.0f} s of CPU: {dict(totals)}")
    return min(len(failed), 1)


if __name__ == "__main__":
    sys.exit(main())
