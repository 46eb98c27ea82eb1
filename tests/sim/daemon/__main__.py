"""`python -m tests.sim.daemon`: check client histories of simulated clusters for many seeds, or replay one seed."""

import argparse
import multiprocessing
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial

from .mutants import BUGS
from .runs import OPERATIONS, Result, play

REPORT_EVERY = 20
SHARE_IN_FAULTS, SHARE_AFTER = 0.3, 0.8


def main() -> int:
    options = read_options()
    if options.seed is not None:
        return print_result(runner_for(options)(options.seed), with_history=options.history)
    seeds = range(options.first_seed, options.first_seed + options.runs)
    tried: Counter[bool] = Counter()
    done: Counter[bool] = Counter()
    faults: Counter[str] = Counter()
    failures = 0
    with multiprocessing.get_context("spawn").Pool(options.jobs) as pool:
        results = pool.imap_unordered(runner_for(options), seeds)
        for number, result in enumerate(results, start=1):
            if result.violation:
                failures += 1
                print(f"seed {result.seed}: {result.violation[:500]}")
                print(f"    {replay_command(result.seed, options)}", flush=True)
            tried += Counter(result.tried)
            done += Counter(result.done)
            faults += result.faults
            if number % REPORT_EVERY == 0:
                print(f"{number} histories, {failures} wrong", flush=True)
    shares = done[True] / max(1, tried[True]), done[False] / max(1, tried[False])
    unit = "list-append transactions" if options.appends else "operations"
    print(f"{options.runs} histories of {options.operations} {unit}, {failures} wrong")
    print(
        f"done {shares[0]:.1%} of {tried[True]} during faults, {shares[1]:.1%} of {tried[False]} afterwards"
    )
    print(f"{faults.total()} faults: {', '.join(f'{count} {kind}' for kind, count in faults.most_common())}")
    are_enough = shares[0] >= SHARE_IN_FAULTS and shares[1] >= SHARE_AFTER
    return 0 if not failures and are_enough else 1


def runner_for(options: argparse.Namespace) -> Callable[[int], Result]:
    workload = {
        "appends": options.appends,
        "led": options.led,
        "crowd": options.crowd,
        "witness": options.witness,
        "nat": options.nat,
    }
    return partial(play, **workload, operations=options.operations, mutant=BUGS.get(options.mutant))


def print_result(result: Result, *, with_history: bool) -> int:
    if with_history:
        print(result.history, end="")
    print(f"trace {result.trace}, {dict(result.responses)}, {dict(result.faults)}")
    print(result.violation or "nothing is wrong")
    return 1 if result.violation else 0


def replay_command(seed: int, options: argparse.Namespace) -> str:
    """Return the command that replays `seed` with the same options and prints its history."""
    parts = ["python -m tests.sim.daemon", f"--seed {seed}", "--history"]
    parts += (
        ["--appends"]
        if options.appends
        else ["--led"]
        if options.led
        else ["--crowd"]
        if options.crowd
        else []
    )
    parts += ["--witness"] * options.witness + ["--nat"] * options.nat
    parts += [f"--operations {options.operations}"] if options.operations != OPERATIONS else []
    return " ".join([*parts, *([f"--mutant {options.mutant}"] if options.mutant else [])])


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.daemon", description=__doc__)
    parser.add_argument("--runs", type=int, default=20, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--operations", type=int, default=OPERATIONS, help="number of operations per run")
    parser.add_argument("--appends", action="store_true", help="transactions over lists instead of registers")
    parser.add_argument("--led", action="store_true", help="registers in a keyspace with a primary")
    parser.add_argument("--crowd", action="store_true", help="make all clients write the same register")
    parser.add_argument("--witness", action="store_true", help="make one member a witness")
    parser.add_argument("--nat", action="store_true", help="put all but one or two members behind NAT")
    parser.add_argument("--jobs", type=int, default=2, help="number of worker processes")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--history", action="store_true", help="print the clients' operations and results (with --seed)"
    )
    parser.add_argument(
        "--mutant", choices=sorted(BUGS), help="inject this bug, to see which check detects it"
    )
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
