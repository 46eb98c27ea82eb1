"""Measures what users do through each interface, beside those of Redis, Valkey and etcd that are installed."""

import argparse
import resource
import signal
import sys
import tempfile
import time
import traceback
from contextlib import ExitStack
from fnmatch import fnmatch
from pathlib import Path

from ..results import median_and_range
from ..servers import ROOT, kinds
from . import bulk_cases, client_cases, consensus_cases, history_cases, http_cases, job_cases
from .lab import ALL_CPU, SERVER_CPU, Case, Lab, Side, servers_cpu_s

GROUPS = http_cases, client_cases, bulk_cases, consensus_cases, history_cases, job_cases
CASES = {name: case for group in GROUPS for name, case in group.CASES.items()}
TABLE_HEAD = (
    "| Case | Measure | peernode | Others, and peernode's ratio to each | Aim |\n|---|---|---|---|---|"
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.interfaces", description=__doc__)
    parser.add_argument("cases", nargs="*", default=["*"], help=f"names or patterns: {', '.join(CASES)}")
    parser.add_argument("--targets", action="store_true", help="run only the cases that have a target")
    parser.add_argument("--rounds", type=int, default=5, help="rounds after the one for warming up (5)")
    parser.add_argument("--keys", type=int, default=10_000, help="the keys of a bulk case (10,000)")
    parser.add_argument("--tree", type=Path, default=ROOT, help="the checkout of the daemons and commands")
    options = parser.parse_args()
    chosen = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    if not (chosen := [name for name in chosen if CASES[name].target or not options.targets]):
        parser.error("no case matches")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    failed = []
    print(TABLE_HEAD, flush=True)
    with tempfile.TemporaryDirectory(prefix="pn-") as home, ExitStack() as stack:
        lab = Lab(kinds(options.tree.resolve())[1], Path(home), stack, options.keys)
        for name in chosen:
            try:
                print(table_line(name, measure(lab, CASES[name], options.rounds)), flush=True)
            except Exception:  # noqa: BLE001 - an older checkout lacks some features
                traceback.print_exc()
                failed.append(name)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


def measure(lab: Lab, case: Case, rounds: int) -> dict[str, list[float]]:
    """Return the figure of each side in each round. The sides take turns, so that noise affects them alike."""
    with lab.case:
        sides = list(case.sides(lab))
        _, *measured = [[sample(case, side) for side in sides] for _ in range(1 + rounds)]
    return {side.name: [figures[number] for figures in measured] for number, side in enumerate(sides)}


def sample(case: Case, side: Side) -> float:
    def used_s() -> float:
        return servers_cpu_s(side.pids) + (client_cpu_s() if case.measure == ALL_CPU else 0)

    side.prepare()
    before_s, result = used_s(), side.run()
    return (used_s() - before_s) * 1e6 / result if case.measure in (SERVER_CPU, ALL_CPU) else result


def client_cpu_s() -> float:
    """Return the CPU time of this process, and of the commands that it has run."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


def table_line(name: str, figures: dict[str, list[float]]) -> str:
    ours, others = figures.pop("peernode", []), []
    for side, theirs in figures.items():
        ratios = [our / their for our, their in zip(ours, theirs, strict=True) if their]
        others.append(f"{side}: {median_and_range(theirs)}, **{median_and_range(ratios, 'x')}**")
    case = CASES[name]
    cells = (f"`{name}`", case.measure, median_and_range(ours), "; ".join(others) or "-", case.target or "-")
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    main()
