"""Runs many seeds of the cluster simulation in a process pool, and aggregates the results."""

import multiprocessing
import time
from collections import Counter
from collections.abc import Iterable, Iterator

from .checks import Violation
from .fast_clocks import FastClocks
from .hosts import wrong_clock_plan
from .simulation import Swarm

SEEDS_PER_CHUNK = 10
WRONG_CLOCK_EVERY = 10
"""Each seed that is a multiple of this number runs twice more: with one badly wrong clock, and with fast ones."""


class RunSummary:
    """The aggregated results of several simulations: violations, statistics and CPU time."""

    def __init__(self) -> None:
        self.runs = 0
        self.cpu_s = 0.0
        self.violations: list[str] = []
        self.stats: Counter[str] = Counter()

    def add(self, other: RunSummary) -> None:
        self.runs += other.runs
        self.cpu_s += other.cpu_s
        self.violations += other.violations
        self.stats += other.stats

    def __str__(self) -> str:
        share = self.stats["acked"] / max(1, self.stats["asked"])
        crashes = self.stats["crashes"]
        return (
            f"{self.runs} runs, {len(self.violations)} violations, {self.stats['asked']} writes "
            f"({share:.1%} done), {crashes} crashes, {self.cpu_s:.0f} s of CPU"
        )


def run_many(seeds: range, jobs: int) -> Iterator[RunSummary]:
    """Simulate `seeds` in `jobs` processes, and yield a summary for each chunk of seeds as it finishes."""
    chunks = [seeds[start : start + SEEDS_PER_CHUNK] for start in range(0, len(seeds), SEEDS_PER_CHUNK)]
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap_unordered(run_seeds, chunks)


def run_seeds(seeds: Iterable[int]) -> RunSummary:
    """Simulate `seeds` sequentially in this process, and return their summary."""
    summary, began_s = RunSummary(), time.process_time()
    for seed in seeds:
        swarms = [Swarm(seed)]
        if seed % WRONG_CLOCK_EVERY == 0:
            swarms += [Swarm(seed, wrong_clock_plan(seed)), FastClocks(seed)]
        for swarm in swarms:
            summary.runs += 1
            try:
                swarm.run()
            except Violation as violation:
                replay = f"bin/test tests/sim/cluster/test_random_faults.py --seed {seed}"
                summary.violations.append(f"{violation}\nreplay: {replay}")
            summary.stats += swarm.stats
    summary.cpu_s = time.process_time() - began_s
    return summary
