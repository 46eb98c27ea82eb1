"""`python -m tests.bench`: runs the measurements and prints their tables as Markdown."""

import argparse
import os
import platform
import sys
import tempfile
from pathlib import Path

from peernode.system import python_build

from . import coordinated, locks, measurements, slow_disks
from .measurements import Bench, sync_us
from .results import median_and_range
from .servers import Redis, kinds

MEASURES = {
    "rates": measurements.rates,
    "replication": measurements.replication,
    "bulk": measurements.bulk,
    "commands": measurements.commands,
    "idle": measurements.idle,
    "coordinated": coordinated.coordinated,
    "locks": locks.locks,
    "slow": slow_disks.slow_disks,
}


def main() -> None:
    options = read_options()
    with tempfile.TemporaryDirectory(prefix="pn-", dir=options.dir) as home:
        bench = Bench(
            kinds(options.against, with_http=options.http), Path(home), options.rounds, options.seconds
        )
        names = [kind.name for kind in bench.kinds]
        print(describe_environment(bench))
        if not any(isinstance(kind, Redis) for kind in bench.kinds):
            print("Redis is not installed here: its columns are missing.\n")
        if coordinated.missing_tools_notice():
            print(coordinated.missing_tools_notice() + "\n")
        print(load_average("before"), flush=True)
        for name in options.only or MEASURES:
            print(f"bench: {name} ...", file=sys.stderr, flush=True)
            for table in MEASURES[name](bench):
                print(table.markdown(names), flush=True)
        print(load_average("after"))


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument(
        "--rounds", type=int, default=15, help="rounds per measurement (15); slow ones run a third"
    )
    parser.add_argument(
        "--seconds", type=float, default=0.2, help="duration of a rate measurement in each round (0.2)"
    )
    parser.add_argument("--only", nargs="+", choices=MEASURES, help="run only these measurements")
    parser.add_argument(
        "--against", type=Path, metavar="DIR", help="another checkout, measured in the same run"
    )
    parser.add_argument("--http", action="store_true", help="also measure daemons started with `run --http`")
    parser.add_argument("--dir", type=Path, help="a directory on the disk to measure (default: temporary)")
    options = parser.parse_args()
    if options.against is not None and not (options.against / "peernode").is_dir():
        parser.error(f"{options.against} is no checkout of peernode")
    return options


def describe_environment(bench: Bench) -> str:
    return (
        f"{platform.system()} {platform.release()}, {os.cpu_count()} CPUs, Python {platform.python_version()}"
        f"{f', {python_build.ADVICE}' * python_build.is_slow()}; "
        f"{bench.rounds} rounds, median [range]. To append 200 bytes and sync them takes "
        f"{median_and_range(sync_us(bench.home))} us here.\n"
    )


def load_average(when: str) -> str:
    return f"Load average {when}: {', '.join(f'{load:.2f}' for load in os.getloadavg())}.\n"


if __name__ == "__main__":
    main()
