"""Measures two first copies of a large SQLite file by `sql keep`: time, CPU time and peak memory.

    python -m tests.bench.first_copy 1000 --against ../other-checkout

Three nodes and their bridges run on this machine. It needs free space for six times the file, or sixteen times with
--rewrite. A daemon's idle memory is measured before the copy, and that of a bridge on a standby that is waiting.
"""

import argparse
import hashlib
import os
import re
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from ..e2e.bridges.keep import rows, write
from ..e2e.bridges.running import NODES, ROOT, three_nodes
from ..release.released import released
from .bridges import seconds_until

BRIDGE = (
    "import sys, runpy, peernode.limits as limits; limits.KEPT_FILE_BYTES_MAX = sys.maxsize;"
    "runpy.run_module('peernode', run_name='__main__')"
)
"""Runs the command line without the limit on the size of a file, so that larger sizes can be measured."""


def memory_mib(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def content_hash(path: Path) -> bytes:
    digest = hashlib.sha256()
    with closing(sqlite3.connect(path, timeout=60)) as database:
        for (row,) in database.execute("SELECT CAST(id || n || pad AS blob) FROM t"):
            digest.update(row)
    return digest.digest()


def measure(directory: Path, megabytes: int, *, rewrite: bool) -> float:
    """Print the figures of the checkout in PYTHONPATH, and return the seconds that the first copies took."""
    paths = [directory / f"{node}.db" for node in NODES]
    write(
        paths[0],
        "CREATE TABLE t (id integer PRIMARY KEY, n, pad); WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1"
        f" FROM n WHERE i < {megabytes * 1000}) INSERT INTO t SELECT i, 0, hex(randomblob(490)) FROM n",
    )
    with three_nodes(directory / "home") as cluster, ExitStack() as stack:
        pids = {f"daemon {it['name']}": it["pid"] for it in cluster.nodes()}
        bridges: dict[Path, subprocess.Popen[bytes]] = {}

        def start(path: Path) -> None:
            command = [
                sys.executable,
                "-P",
                "-c",
                BRIDGE,
                "--node",
                path.stem,
                "sql",
                "keep",
                path,
                "-k",
                "app",
            ]
            with path.with_suffix(".log").open("w") as log:
                bridges[path] = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(bridges[path].kill)
            pids[f"bridge {path.stem}"] = bridges[path].pid

        def output(path: Path) -> str:
            text = path.with_suffix(".log").read_text()
            assert bridges[path].poll() is None, text
            return text

        def report(what: str, is_done: Callable[[Path], object]) -> float:
            before_s = {name: cpu_s(pid) for name, pid in pids.items()}
            took_s = seconds_until(lambda: all(output(it) and is_done(it) for it in paths[1:]), 0.1)
            terms = sum(output(it).count(" (fenc") for it in paths)
            print(
                f"  {what} of {paths[0].stat().st_size / 1e6:.0f} MB: {took_s:.1f} s, {terms} writer term(s)"
            )
            for name, pid in sorted(pids.items()):
                peak = memory_mib(pid, "VmHWM")
                print(
                    f"    {name}: {cpu_s(pid) - before_s[name]:5.1f} s of CPU, peak {peak:.0f} MiB, "
                    f"{peak - idle.get(name, idle['bridge n2']):.0f} MiB more than idle"
                )
            for line in (it for path in paths for it in output(path).splitlines() if "waiting:" in it):
                print(f"    {line}")
            assert len(set(map(content_hash, paths))) == 1, "the copies differ"
            return took_s

        for path in paths[1:]:
            start(path)
        seconds_until(lambda: all(map(output, paths[1:])), 0.1)
        idle = {name: memory_mib(pid, "VmRSS") for name, pid in pids.items()}
        start(paths[0])
        first_s = report("two first copies", lambda it: re.search("copy of n1[',]", output(it)))
        if rewrite:
            write(paths[0], "UPDATE t SET n = 1")
            report("a rewrite", lambda it: rows(it, "SELECT n FROM t WHERE id = 1") == [(1,)])
    return first_s


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.first_copy", description=__doc__)
    parser.add_argument("megabytes", type=int, help="the size of the database")
    parser.add_argument(
        "--against", type=Path, metavar="DIR", help="another checkout, measured in the same run"
    )
    parser.add_argument(
        "--rewrite", action="store_true", help="also measure a transaction that changes every page"
    )
    options, times_s = parser.parse_args(), []
    if options.against and not (options.against / "peernode").is_dir():
        parser.error(f"{options.against} is not a checkout of peernode")
    sys.stdout.reconfigure(line_buffering=True)
    for checkout in filter(None, (ROOT, options.against)):
        print(checkout)
        with tempfile.TemporaryDirectory() as directory, released(str(checkout.resolve())):
            times_s.append(measure(Path(directory), options.megabytes, rewrite=options.rewrite))
    if options.against:
        print(f"the first copies take {times_s[0] / times_s[1]:.3f} of the time of {options.against}")


if __name__ == "__main__":
    main()
