"""`python -m tests.sim.power_loss`: simulate many power cuts, or replay one to inspect the files it leaves."""

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from ..mutation import planted
from .cuts import scratch_directory, violation_text, violations
from .mutants import BUGS
from .recording import record
from .stores import STORES
from .workload import FAULTS, MUTANT_VARIABLE, Case, FailedCall


def main() -> int:
    options = read_options()
    numbers = range(options.cuts) if options.cut is None else [options.cut]
    seeds = range(options.seeds) if options.seed is None else [options.seed]
    if options.mutant:
        os.environ[MUTANT_VARIABLE] = options.mutant
    with planted(BUGS.get(options.mutant)):
        violation_count = sum(
            count_violations(case_of(seed, options), numbers, options.keep) for seed in seeds
        )
    print(f"{len(seeds)} recordings, {len(seeds) * len(numbers)} cuts, {violation_count} broken promises")
    return 1 if violation_count else 0


def count_violations(case: Case, numbers: Sequence[int], keep: Path | None) -> int:
    """Record `case`, simulate the numbered power cuts, and return how many of them violate a guarantee."""
    violation_count = 0
    with scratch_directory() as directory:
        recording = record(case, directory / "recording")
        print(f"seed {case.seed}: {len(recording.steps)} steps, {', '.join(recording.exits)}", flush=True)
        for image, violation in violations(recording, numbers, directory / "image"):
            violation_count += 1
            print(violation_text(case, image, violation), flush=True)
            if keep is not None:
                image.write_to(keep / f"seed-{case.seed}-cut-{image.cut.number}")
    return violation_count


def case_of(seed: int, options: argparse.Namespace) -> Case:
    failed = FailedCall(int(options.fail[0]), options.fail[1], int(options.fail[2])) if options.fail else None
    return Case(
        seed,
        options.commits,
        tuple(options.faults),
        options.store,
        not options.no_readers,
        failed,
        options.direct_share,
    )


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.power_loss", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10, help="number of recordings")
    parser.add_argument("--cuts", type=int, default=2000, help="number per recording")
    parser.add_argument("--seed", type=int, help="run only the recording with this seed")
    parser.add_argument("--cut", type=int, help="check only this power cut")
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="FOLDER",
        help="save the disk images of failing cuts in this directory",
    )
    parser.add_argument("--commits", type=int, default=120, help="number per recording")
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=["full", "killed", "torn"])
    parser.add_argument(
        "--fail", nargs=3, metavar=("LIFE", "CALL", "N"), help="only this call fails, as in: 0 fdatasync 11"
    )
    parser.add_argument(
        "--store", choices=STORES, default="StoreWriter", help="use this variant of the store"
    )
    parser.add_argument(
        "--mutant", choices=sorted(BUGS), help="inject this bug, to see which guarantees fail"
    )
    parser.add_argument(
        "--direct-share",
        type=float,
        default=Case(0, 0).direct_share,
        help="1 makes all commits bypass the journal",
    )
    parser.add_argument("--no-readers", action="store_true")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
