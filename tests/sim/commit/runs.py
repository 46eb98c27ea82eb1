"""Runs the commit model with many seeds in several processes, and aggregates the results."""

import multiprocessing
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from ..mutation import Patch, planted
from .checks import Violation
from .model import TraceSink, run

SHARE_IN_FAULTS = 0.3
SHARE_AFTER = 0.8
"""Invariant C9: the minimum fraction of requests that must complete after the faults stop.

Without this check, a node that rejects every request would satisfy all invariants.
"""

SeedChunk = tuple[Sequence[int], Patch | None]


class Totals:
    """The violations and statistics of several runs."""

    def __init__(self) -> None:
        self.runs = 0
        self.violations: list[tuple[int, str]] = []
        self.tried: Counter[bool] = Counter()
        self.done: Counter[bool] = Counter()
        self.faults: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.longest_lock_s = 0.0
        self.changes = 0

    def add(self, other: Totals) -> None:
        self.runs += other.runs
        self.violations += other.violations
        self.tried += other.tried
        self.done += other.done
        self.faults += other.faults
        self.errors += other.errors
        self.longest_lock_s = max(self.longest_lock_s, other.longest_lock_s)
        self.changes += other.changes

    def share(self, *, faults: bool) -> float:
        """Return the fraction of client requests that completed, either during the faults or after them."""
        return self.done[faults] / max(1, self.tried[faults])

    @property
    def shares_text(self) -> str:
        return f"done {self.share(faults=True):.1%} during faults, {self.share(faults=False):.1%} afterwards"

    @property
    def progress_violation(self) -> str | None:
        """A message if too few requests completed over all runs (C9) and no other invariant failed, else None."""
        is_enough = self.share(faults=True) >= SHARE_IN_FAULTS and self.share(faults=False) >= SHARE_AFTER
        return None if is_enough or self.violations else f"C9: {self.shares_text}"

    @property
    def passed(self) -> bool:
        return not self.violations and self.progress_violation is None

    def __str__(self) -> str:
        lines = [
            f"{self.runs} runs, {len(self.violations)} violations of C1 to C8 and C10",
            f"{sum(self.tried.values())} operations: {self.shares_text}",
            f"not done: {_counts_text(self.errors)}",
            f"longest lock with no fault for as long: {self.longest_lock_s:.2f} s",
            f"voters exchanged {self.changes} times",
            f"{sum(self.faults.values())} faults: {_counts_text(self.faults)}",
        ]
        return "\n".join([*lines, *filter(None, [self.progress_violation])])


def play(seeds: Iterable[int], trace_sink: TraceSink | None = None) -> Totals:
    """Run the seeds in order and return their totals.

    Violations and failed assertions are recorded. Other exceptions propagate.
    """
    totals = Totals()
    for seed in seeds:
        totals.runs += 1
        try:
            model = run(seed, trace_sink)
        except Violation as violation:
            totals.violations.append((seed, str(violation)))
            continue
        except AssertionError as error:
            totals.violations.append((seed, f"the product asserts: {error}"))
            continue
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
        totals.tried += Counter(model.checks.tried)
        totals.done += Counter(model.checks.done)
        totals.faults += Counter(model.faults.counts)
        totals.errors += Counter(model.checks.errors)
        totals.changes += model.changes.done
        totals.longest_lock_s = max(totals.longest_lock_s, model.liveness.longest_s)
    return totals


def run_many(seeds: range, jobs: int, chunk: int, mutant: Patch | None) -> Iterator[Totals]:
    """Run the seeds in `jobs` processes, and yield the totals of each chunk as it finishes."""
    chunks: list[SeedChunk] = [
        (seeds[start : start + chunk], mutant) for start in range(0, len(seeds), chunk)
    ]
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap_unordered(_play_chunk, chunks)


def _play_chunk(seed_chunk: SeedChunk) -> Totals:
    seeds, mutant = seed_chunk
    with planted(mutant):
        return play(seeds)


def replay_command(seed: int, violation_text: str, mutant: str | None) -> str:
    """Return the command that replays a violation with a trace."""
    names = [word.strip("'[],:") for word in violation_text.split()]
    txid = next((f" {name}" for name in names if name[:1] == "n" and name.count(".") == 2), "")
    planted = f" --mutant {mutant}" if mutant else ""
    return f"python -m tests.sim.commit{planted} --seed {seed} --trace{txid}"


def _counts_text(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {kind}" for kind, count in counts.most_common()) or "none"
