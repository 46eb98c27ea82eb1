"""Measures the CPU time that a collector spends on checking its copies for damage.

    python -m tests.bench.damage_check [--shops 20]

Real senders send the till of `tests.bench.leaves` to each keyspace. The collector is then restarted with records by
which all copies fall due at one moment, before which the page cache forgets them. All CPU time of the collector from
then until its last check counts, that of its main loop included.
"""

import argparse
import json
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path

from peernode.bridges.sql_keep.copies.damage_check import RECORD_SUFFIX, read_record
from peernode.bridges.sql_keep.copies.history.segments import history_path
from peernode.limits import COPY_CHECK_INTERVAL_S

from ..e2e.bridges.running import BridgeProcess, Bridges, pause_for, three_nodes
from .bridges import seconds_until
from .leaves.tills import Till

SALES, START_S_PER_SHOP = 30_000, 1.0


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process, with that of its threads that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(bridges: Bridges, shops: int) -> None:
    def keep(path: Path, name: str, role: str) -> BridgeProcess:
        words = ["sql", "keep", str(path), "-k", f"till/{name}", role]
        bridges.all.append(BridgeProcess(bridges.directory / "log", "n1", words))
        return bridges.all[-1]

    def await_checks(since_s: float) -> None:
        seconds_until(
            lambda: all((found := read_record(path)) and found.at_s > since_s for path in records), 0.2
        )

    copies = [bridges.directory / f"n2/{number}.db" for number in range(shops)]
    records = [history_path(copy).with_suffix(RECORD_SUFFIX) for copy in copies]
    collector = keep(copies[0].parent, "*", "--receive-only")
    for copy in copies:
        with closing(Till(bridges.directory / "n1" / copy.name)) as till:
            till.sell(SALES)
        (sender := keep(till.path, copy.stem, "--send-only")).wait_for_output(f"sends {copy.name}")
        sender.stop()
    await_checks(0)
    collector.stop()
    due_s = time.time() + START_S_PER_SHOP * shops
    for path in records:
        record = read_record(path)._replace(total=0, at_s=due_s - COPY_CHECK_INTERVAL_S)
        path.write_text(json.dumps(record._asdict()))
    collector.start()
    pause_for(due_s - 1 - time.time())
    for copy in copies:
        with copy.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    began_s = cpu_s(collector.process.pid)
    await_checks(due_s)
    check_s = (cpu_s(collector.process.pid) - began_s) / shops
    print(f"A check of {copies[0].stat().st_size / 1e6:.1f} MB takes {check_s * 1000:.0f} ms of CPU time.")
    print(f"One a day for each of 1,000 shops takes {check_s * 1000 / COPY_CHECK_INTERVAL_S:.2%} of a core.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shops", type=int, default=20)
    shops = parser.parse_args().shops
    with (
        tempfile.TemporaryDirectory() as directory,
        three_nodes(Path(directory, "home")) as cluster,
        closing(Bridges(cluster, Path(directory))) as bridges,
    ):
        measure(bridges, shops)


if __name__ == "__main__":
    main()
