"""Injects random faults into real daemons under client load: `python -m tests.chaos --runs 20`.

Each run has a seed, ends with all faults healed, and is checked against the responses that its clients received.
One line is printed per run. A failed run also prints its violations, a command that replays its faults, and the
directory with all logs and histories.
"""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from ..sim.commit.mutants import BUGS
from .mutants import DAEMON_MUTANTS, mutant_daemons
from .plan import STEPS
from .runs import Result, RunConfig, run_chaos

SHOWN, LINES_SHOWN, LINE_MAX = 6, 6, 400
"""Limits on printed violations: their number, lines each, and line length. wrong.txt has the full text."""


def main() -> int:
    options = read_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the daemons are ended, too
    configs = [
        RunConfig(seed, options.seconds, options.nodes, options.faults, options.only)
        for seed in range(options.seed, options.seed + options.runs)
    ]
    with mutant_daemons(options.mutant):
        return 1 if sum(not run_and_report(one) for one in configs) else 0


def run_and_report(config: RunConfig) -> bool:
    """Execute one chaos run, print its result, and return whether it passed."""
    began_s = time.monotonic()
    home = Path(tempfile.mkdtemp(prefix="ordeal-"))
    result = run_chaos(config, home)
    print(f"seed {config.seed}: {summary(result)}, {time.monotonic() - began_s:.0f} s", flush=True)
    if not result.violations:
        shutil.rmtree(home)
        return True
    (home / "wrong.txt").write_text("\n".join(result.violations) + "\n")
    print("\n".join(f"  {line}" for line in result.timeline))
    for violation in result.violations[:SHOWN]:
        lines = violation.splitlines()
        print("\n".join(f"  {line[:LINE_MAX]}" for line in lines[:1] + lines[1:][-LINES_SHOWN:]))
    print(f"  again: {replay_command(config)}\n  kept: {home}", flush=True)
    return False


def summary(result: Result) -> str:
    verdict = f"{len(result.violations)} WRONG" if result.violations else "ok"
    return f"{verdict}; {format_counts(result.done)}; faults: {format_counts(result.faults)}"


def format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {what}" for what, count in sorted(counts.items())) or "none"


def replay_command(config: RunConfig) -> str:
    """Return a command that injects the same faults again. Timing varies, so a failure may take several tries."""
    line = f"python -m tests.chaos --seed {config.seed} --seconds {config.seconds:g} --nodes {config.size}"
    line += f" --faults {','.join(config.kinds)}"
    return line + (f" --only {','.join(map(str, config.only))}" if config.only else "")


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("--runs", type=int, default=1, help="number of runs, with consecutive seeds")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=60, help="duration of fault injection in each run")
    parser.add_argument("--nodes", type=int, choices=(3, 4, 5), default=5)
    parser.add_argument("--faults", type=kinds, default=tuple(STEPS), help=f"any of {','.join(STEPS)}")
    parser.add_argument(
        "--only", type=numbers, default=(), help="inject only the planned faults with these numbers"
    )
    parser.add_argument(
        "--mutant",
        default="",
        help=f"the bug to inject: {', '.join([*DAEMON_MUTANTS, *BUGS])}",
    )
    return parser.parse_args()


def kinds(text: str) -> tuple[str, ...]:
    named = tuple(text.split(","))
    if unknown := set(named) - STEPS.keys():
        raise argparse.ArgumentTypeError(f"no such fault: {', '.join(unknown)}")
    return named


def numbers(text: str) -> tuple[int, ...]:
    return tuple(map(int, text.split(",")))


if __name__ == "__main__":
    sys.exit(main())
