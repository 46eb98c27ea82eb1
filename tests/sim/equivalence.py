"""python -m tests.sim.equivalence COMMIT: check that the nodes of this checkout behave like those of COMMIT.

Both checkouts run the same seeds in four simulators. For the cluster simulator, for clusters too large for a full
mesh, and for shards, every effect of every turn is compared field by field. For the commit model, every trace event
is compared. The first difference is printed. Names of fields and modules may differ, but messages, stored rows and
responses may not.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from enum import Enum
from hashlib import blake2b
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import msgspec

SEEDS = 24
SIMULATORS = ("swarm", "overlay", "commit", "shards")
MEMBERS, SCENARIOS = 20, 10
"""The cluster size for the large-cluster simulator, and how many of its scenarios are quick enough to compare."""


class Run(NamedTuple):
    """One simulation to compare: the name of a simulator, and a seed."""

    simulator: str
    seed: int


# Code that runs in each of the two checkouts, and traces a simulation with one line per event


def trace_run(run: Run, emit: Callable[[str], None]) -> None:
    if run.simulator == "commit":
        from .commit.model import Model

        Model(run.seed, lambda line: emit(without_names(line))).run()
    elif run.simulator == "overlay":
        from .large_cluster import scenarios
        from .large_cluster import simulation as large_simulation

        vars(large_simulation)["Node"] = recording_node_class(emit)
        list(scenarios.SCENARIOS.values())[run.seed % SCENARIOS](run.seed, MEMBERS)
    elif run.simulator == "shards":
        from .shards import network
        from .shards.runs import RandomRun

        vars(network)["Node"] = recording_node_class(emit)
        RandomRun(run.seed).play()
    else:
        from .cluster.simulation import Swarm

        Swarm(run.seed, new_node=recording_node_class(emit)).run()


def recording_node_class(emit: Callable[[str], None]) -> Callable[..., object]:
    """Return a `Node` subclass that passes the effects of each turn to `emit` as one line of text."""
    from peernode.protocol.node import Node

    class Recorded(Node):
        def __init__(self, config, *arguments, **keywords):
            self.recorded_name = config.name
            super().__init__(config, *arguments, **keywords)

        def finish(self, turn):
            effects = super().finish(turn)
            emit(
                f"{turn.now.mono_s:.6f} {self.recorded_name} until {self.deadline_s:.6f}: {values_of(effects)}"
            )
            return effects

    return Recorded


def values_of(obj: object) -> object:
    """Return the type label and field values of an object, without field names. Functions become a placeholder.

    Trailing fields that have their default are omitted, so a newly added field causes a difference only where it is
    used.
    """
    if isinstance(obj, msgspec.Struct):
        values = [getattr(obj, name) for name in obj.__struct_fields__]
        for default in reversed(obj.__struct_defaults__):
            if values[-1] != default:
                break
            values.pop()
        return (label_of(type(obj)), *map(values_of, values))
    if isinstance(obj, Enum):
        return label_of(type(obj)), obj.value
    if isinstance(obj, list | tuple):
        return tuple(map(values_of, obj))
    if isinstance(obj, set | frozenset):
        return tuple(sorted(map(repr, map(values_of, obj))))
    if isinstance(obj, dict):
        return tuple((values_of(key), values_of(value)) for key, value in obj.items())
    return "callable" if callable(obj) else obj


LABELS: dict[type | str, str] = {}


def label_of(kind: type | str) -> str:
    """Number classes by their first appearance, so that a one-to-one rename changes no hash.

    The name follows in double angle brackets. It is printed with a difference, but it is not hashed.
    """
    return LABELS.setdefault(kind, f"{len(LABELS)}«{getattr(kind, '__name__', kind)}»")


def without_names(line: str) -> str:
    """Label the class names, and bracket the field names, in a line of the commit model's trace."""
    line = re.sub(r"\b[A-Z][A-Za-z]+\b", lambda name: label_of(name[0]), line)
    return re.sub(r"(?<=[ (])[a-z_]+(?==)", r"«\g<0>»", line)


def print_hashes(run: Run) -> None:
    trace_run(run, lambda line: print(blake2b(re.sub("«.*?»", "", line).encode(), digest_size=8).hexdigest()))


def print_line(run: Run, wanted: int) -> None:
    numbers = iter(range(wanted + 1))
    trace_run(run, lambda line: print(line) if next(numbers, None) == wanted else None)


# Code that runs in the parent process, and compares the two traces


def lines_of(checkout: Path, run: Run, line: int | None = None) -> Iterator[str]:
    """Run a simulation in `checkout`, and yield the hash of each trace line, or the text of line `line`.

    If the simulation fails, the error message is the last item.
    """
    script = (
        "equivalence" if (checkout / "tests/sim/equivalence.py").exists() else "sameness"
    )  # In older commits this module is named `sameness`.
    command = [sys.executable, "-P", "-m", f"tests.sim.{script}", "--play", *map(str, run)]
    command += [] if line is None else ["--line", str(line)]
    environment = os.environ | {"PYTHONPATH": str(checkout), "PYTHONHASHSEED": "0"}
    with subprocess.Popen(
        command, cwd=checkout, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        yield from process.stdout
        if error := process.stderr.read():
            yield error.splitlines()[-1]


def can_trace_shards(checkout: Path) -> bool:
    """Return whether a checkout's copy of this script runs the shard simulator. Older copies do not."""
    script = checkout / "tests/sim/equivalence.py"
    return script.exists() and '"shards"' in script.read_text()


def difference(before: Path, after: Path, run: Run) -> str:
    """Return the first difference between the traces of two checkouts, or an empty string if there is none.

    Raises `SystemExit` if the traces are too short for the simulation to have run.
    """
    both = zip_longest(lines_of(before, run), lines_of(after, run))
    number = -1
    for number, (old, new) in enumerate(both):
        if old != new:
            lines = ["".join(lines_of(checkout, run, number)).strip() for checkout in (before, after)]
            return around_first_difference(*lines)
    if number < 10:
        sys.exit(f"{run} was not played: nothing happened in it")
    return ""


def around_first_difference(old: str, new: str) -> str:
    at = next((i for i, (one, other) in enumerate(zip(old, new, strict=False)) if one != other), 0)
    return "\n".join(
        f"{name}: ...{line[max(0, at - 300) : at + 200]}" for name, line in (("- ", old), ("+ ", new))
    )


def export_commit(commit: str, directory: Path) -> None:
    """Extract the source tree of `commit`, including its simulators and this script, into `directory`."""
    archive = subprocess.run(["git", "archive", commit], check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.equivalence", description=__doc__)
    parser.add_argument(
        "commit", nargs="?", default="HEAD", help="the commit to compare with; default: the last commit"
    )
    parser.add_argument(
        "--seeds", type=int, default=SEEDS, help=f"number of seeds per simulation; default: {SEEDS}"
    )
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--play", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--line", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.play:
        run = Run(options.play[0], int(options.play[1]))
        print_hashes(run) if options.line is None else print_line(run, options.line)
        return 0
    with tempfile.TemporaryDirectory(prefix="peernode-before-") as directory:
        export_commit(options.commit, Path(directory))
        for simulator in SIMULATORS:
            if simulator == "shards" and not can_trace_shards(Path(directory)):
                print(f"shards: not compared, because {options.commit} cannot trace this simulator")
                continue
            for seed in range(options.first_seed, options.first_seed + options.seeds):
                diff = difference(Path(directory), Path.cwd(), Run(simulator, seed))
                if diff:
                    print(f"{simulator}, seed {seed}: another decision\n{diff}")
                    return 1
            print(f"{simulator}: {options.seeds} seeds, every effect the same", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
