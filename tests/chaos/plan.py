"""Generates the fault schedule of a chaos run from its seed, without side effects.

A run consists of rounds. In each round several faults overlap, then all are healed and the cluster must recover. At
most one disk is wiped or rolled back per round, so a majority of each keyspace's voters always retains its votes.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import product
from random import Random
from typing import NamedTuple

BEGIN_S = (0.2, 5.0)
STEP_S = (0.3, 3.5)
"""The range of the delay between two steps of a fault. `BEGIN_S` is the range of its start in the round."""

FAULTS_PER_ROUND = (3, 6)

STEPS = {"kill": 2, "pause": 2, "cut": 2, "voters": 1, "restore": 4, "wipe": 3, "split": 3}
"""The number of steps of each kind of fault. For example, `kill` has two: the kill and the restart."""

RESTORED = ("directory", "directory-in-place", "database", "database-in-place")
COPIED = ("copied-running", "copied-stopped")
VARIANTS: dict[str, Sequence[str]] = {
    "cut": ("both ways", "one way", "loss", "delay", "partition"),
    "restore": tuple(map(" ".join, product(RESTORED, COPIED, ("killed", "stopped"), ("among-all", "blind")))),
    "wipe": ("database among-all", "database blind", "database alone", "directory among-all"),
    "split": ("keyspace", "locks"),
}
"""The variants of each kind of fault.

A restore variant names the restored files, the daemon's state during the backup, how the daemon is stopped, and
which peers it can reach afterwards.
"""

ONCE_PER_ROUND = frozenset({"restore", "wipe", "split"})
DISK_FAULTS = frozenset({"restore", "wipe"})
PROCESS_FAULTS = frozenset({"kill", "pause", "restore", "wipe"})
"""The faults that stop or pause a daemon. In a round they hit distinct nodes, at most half (rounded up)."""


class Fault(NamedTuple):
    """A scheduled fault.

    `nodes` are the affected nodes: one side of a partition, or the new voters of a voter change. `steps_s` has the
    time of each step, relative to the start of the round.
    """

    number: int
    kind: str
    variant: str
    nodes: tuple[str, ...]
    steps_s: tuple[float, ...]

    def __str__(self) -> str:
        return f"#{self.number} {' '.join(filter(None, (self.kind, self.variant)))} {','.join(self.nodes)}"


class Step(NamedTuple):
    """One scheduled step of a fault. `position` is its index among the fault's steps."""

    at_s: float
    position: int
    fault: Fault


Round = tuple[Fault, ...]


def generate_rounds(seed: int, names: Sequence[str], kinds: Collection[str]) -> Iterator[Round]:
    """Yield an endless sequence of random fault rounds. Faults are numbered from 1 across all rounds."""
    random = Random(f"ordeal/{seed}")
    number = 1
    while True:
        faults = draw_round(random, names, sorted(kinds), number)
        number += len(faults)
        yield faults


def draw_round(random: Random, names: Sequence[str], kinds: Sequence[str], number: int) -> Round:
    free = random.sample(names, (len(names) + 1) // 2)
    faults: list[Fault] = []
    left = list(kinds)
    for _ in range(random.randint(*FAULTS_PER_ROUND)):
        if not left:
            break
        kind = random.choice(left)
        if kind in ONCE_PER_ROUND:
            left = [other for other in left if other != kind and not {kind, other} <= DISK_FAULTS]
        variant = random.choice(VARIANTS.get(kind, ("",)))
        nodes = (free.pop(),) if kind in PROCESS_FAULTS else choose_nodes(random, names, kind, variant)
        if kind in DISK_FAULTS:
            nodes += tuple(random.sample([name for name in names if name not in nodes], 2))
        if not free:
            left = [other for other in left if other not in PROCESS_FAULTS]
        times_s = [random.uniform(*BEGIN_S)]
        while len(times_s) < STEPS[kind]:
            times_s.append(times_s[-1] + random.uniform(*STEP_S))
        faults.append(Fault(number + len(faults), kind, variant, nodes, tuple(times_s)))
    return tuple(faults)


def choose_nodes(random: Random, names: Sequence[str], kind: str, variant: str) -> tuple[str, ...]:
    """Choose the nodes for a network fault or a voter change at random."""
    if kind == "voters":
        return tuple(sorted(random.sample(names, random.choice([n for n in (3, 3, 5) if n <= len(names)]))))
    if kind == "split" or variant == "partition":
        return tuple(sorted(random.sample(names, random.randint(1, len(names) // 2))))
    return tuple(random.sample(names, 2))


def ordered_steps(faults: Round) -> list[Step]:
    """Return the steps of all `faults`, sorted by time."""
    return sorted(
        Step(at_s, position, fault) for fault in faults for position, at_s in enumerate(fault.steps_s)
    )
