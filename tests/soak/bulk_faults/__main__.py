"""Kills processes, partitions the network, corrupts chunks and fills disks during transfers of large data.

Checks that no partial file is ever visible, that nothing acknowledged is lost, and that the disk space returns
after the data is deleted. It mounts small file systems, so it needs root.
"""

import argparse
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

from peernode.client import PeernodeError
from peernode.sandbox import ClusterError

from .machines import three_machines
from .schedule import Schedule, check_space_returns, play
from .workloads import WORKLOADS

FAILURES = (AssertionError, PeernodeError, ClusterError)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.bulk_faults", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10, help="number of schedules")
    parser.add_argument(
        "--first", type=int, default=0, help="the first seed; processes do not repeat exactly"
    )
    parser.add_argument("--only", choices=WORKLOADS, help="omit the seeds that have another workload")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    schedules = map(Schedule.from_seed, range(options.first, options.first + options.seeds))
    remaining = [it for it in schedules if options.only in (None, it.workload)]
    count, failures, began_s = len(remaining), 0, time.monotonic()
    while remaining:
        failures += not play_until_failure(remaining)
    print(f"{count} schedules, {failures} wrong, in {time.monotonic() - began_s:.0f} s")
    sys.exit(bool(failures))


def play_until_failure(remaining: list[Schedule]) -> bool:
    """Take schedules from the list and play them on one new cluster. Return False at the first failure."""
    with tempfile.TemporaryDirectory(prefix="bulk-") as home, three_machines(Path(home)) as machines:
        first = remaining[0].seed
        try:
            while remaining:
                schedule, began_s = remaining.pop(0), time.monotonic()
                print(schedule, end="", flush=True)
                print(f", at {play(machines, schedule)}; {time.monotonic() - began_s:.1f} s")
            began_s = time.monotonic()
            check_space_returns(machines)
            print(f"all chunks were gone {time.monotonic() - began_s:.0f} s after the last delete")
        except FAILURES:
            kept = Path(f"{home}-logs")
            kept.mkdir()
            for log in Path(home).rglob("*.log"):
                shutil.copy(log, kept / f"{log.parent.name}-{log.name}")
            print(f" is WRONG\n{traceback.format_exc(limit=-4)}the logs are in {kept}")
            print(
                f"replay: python -m tests.soak.bulk_faults --first {first} --seeds {schedule.seed - first + 1}"
            )
            return False
    return True


if __name__ == "__main__":
    main()
