"""`python -m tests.sim.commit`: run the commit model with many seeds, or replay and trace one seed."""

import argparse
import sys

from ..mutation import planted
from .mutants import BUGS
from .runs import Totals, play, replay_command, run_many
from .trace import TraceFilter

CHUNK = 50
REPORT_EVERY = 1000


def main() -> int:
    options = read_options()
    if options.seed is not None:
        return run_one(options)
    seeds = range(options.first_seed, options.first_seed + options.runs)
    totals = Totals()
    for chunk_totals in run_many(seeds, options.jobs, CHUNK, BUGS.get(options.mutant)):
        for seed, message in chunk_totals.violations:
            print(f"seed {seed}: {message}\n    {replay_command(seed, message, options.mutant)}", flush=True)
        before = totals.runs
        totals.add(chunk_totals)
        if totals.runs // REPORT_EVERY > before // REPORT_EVERY:
            print(
                f"{totals.runs} runs, {len(totals.violations)} violations, {totals.shares_text}", flush=True
            )
    print(totals)
    return 0 if totals.passed else 1


def run_one(options: argparse.Namespace) -> int:
    """Run one seed, print its trace if `--trace` is given, and return the exit code."""
    trace_filter = None if options.trace is None else TraceFilter(options.trace)

    def print_line(line: str) -> None:
        if trace_filter is not None and trace_filter.matches(line):
            print(line)

    with planted(BUGS.get(options.mutant)):
        totals = play([options.seed], print_line if trace_filter is not None else None)
    print("\n".join(message for _, message in totals.violations) or "nothing is broken")
    return 1 if totals.violations else 0


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.commit", description=__doc__)
    parser.add_argument("--runs", type=int, default=1000, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=2, help="number of worker processes")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--trace",
        nargs="?",
        const="",
        metavar="TXID",
        help="print the trace (with --seed), or its lines about TXID",
    )
    parser.add_argument(
        "--mutant", choices=sorted(BUGS), help="inject this bug, to see which check detects it"
    )
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
