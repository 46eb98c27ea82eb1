"""Runs the recipe docs/recipes/shops with 100 and with 1,000 shops, and prints what the server and a shop cost.

    python -m tests.bench.leaves [--shops N ...] [--keep DIR]

1,000 shops need about 20 GB of disk. The exit code is 1 if an answer is wrong or a target is missed.
"""

import argparse
import os
import signal
import sys
import tempfile
from compileall import compile_dir
from contextlib import nullcontext
from pathlib import Path
from typing import NamedTuple

from peernode.system.resource_limits import raise_file_limit

from ..servers import ROOT
from .chain import Chain, Sizes
from .imitation import DIALS_PER_S
from .measurement import SALES_PER_S, Measurement

IMITATED = """\
Real: all processes of the server, and {sizes.real} shops with five processes each, set up by the recipe's commands.
The first shop has a till of {megabytes:.1f} MB, whose sender has logged {sizes.logged_sales:,} single sales.
Imitated:
- The other shops are links in this process, each with its own user, certificate and TLS connection. They compare
  their ranges, upload recorded sales of the first shop, and answer requests without running them. Their summaries
  are the first shop's, with the checksums that the server has for their own directories. Their pings lack
  the reports of a sender.
- Their users, grants and keyspaces are made through the API, like those that `add-shop` has made for the first shop.
  Their rows, chunks, copies and histories are clones of the first shop's, so no first transfer is measured.
- There is no systemd, and no network but the loopback interface. All processes share their libraries, which lowers
  each PSS. A reboot is a start after a clean stop, with a warm page cache. Then {dials} shops a second return,
  with one new sale each.
Rest is measured for {idle_s:g} s, and sales at {rate} a second, too few for a new image in a log or a history.
The machine has {cores} cores, and a load of {load:.1f}.
"""
GROWTH_MAX = 1.2
"""How much faster than the number of shops a cost may grow."""


class Row(NamedTuple):
    """A figure of `Measurement`, its upper limit if it has one, and the figure that has its CPU time."""

    text: str
    figure: str
    target: float | None = None
    cpu: str = ""


def command_row(text: str, name: str) -> Row:
    return Row(f"{text}, s", f"{name}_s", 3, f"{name}_cpu_s")


TABLES = {
    "The server": (
        Row("Memory of all processes (PSS), MiB", "memory_mib", 700),
        Row("Idle CPU, % of a core", "idle_percent", 10),
        Row("CPU time from a reboot until all copies are current, s", "reboot_cpu_s", 300),
        Row("CPU time for a sale, ms", "sale_cpu_ms", 18),
        Row("`write_bytes` for a sale, without the file system's journal, kB", "sale_written_kb", 130),
        Row("History for a sale, kB", "sale_history_kb", 2),
        *(command_row(f"`{it}`", it) for it in ("leaf list", "sql status", "health", "doctor", "status")),
        command_row("A refresh of the dashboard", "dashboard"),
        command_row("The metrics", "metrics"),
        Row("`backup`, s for each MB of the data directory", "backup_mb_s", 0.06, "backup_mb_cpu_s"),
        Row("`backup`, s", "backup_s", None, "backup_cpu_s"),
        Row("Disk, GB", "disk_gb"),
        Row("From a reboot until all copies are current, s", "reboot_s"),
        Row("The slowest write meanwhile, s", "slowest_write_s"),
        Row("Until new prices have reached all shops, s", "prices_s"),
        Row("Until all shops have answered a request, s", "request_s", None, "request_cpu_s"),
    ),
    "A shop's five processes": (
        Row("Memory (PSS), MiB", "shop_memory_mib", 116),
        Row("Idle CPU, % of a core", "shop_idle_percent", 1),
        Row("Reads by an idle sender, kB a second", "sender_read_kb", 100),
        Row("From a sale until the copy has it, median, s", "sale_delay_s", 1),
        Row("Traffic of the idle link, MB a day", "link_mb"),
    ),
}


def measure(directory: Path, sizes: Sizes, idle_s: float) -> dict[str, float]:
    """Prepare a chain in `directory` unless it has one, and return its figures."""
    chain = Chain(directory, sizes)
    try:
        chain.prepare()
        megabytes, load = chain.copy_of(chain.first).stat().st_size / 1e6, os.getloadavg()[0]
        facts = {"idle_s": idle_s, "rate": SALES_PER_S, "cores": os.cpu_count(), "load": load}
        print(IMITATED.format(sizes=sizes, dials=DIALS_PER_S, megabytes=megabytes, **facts), flush=True)
        return Measurement(chain, idle_s).run()
    finally:
        chain.stop()


def print_tables(results: dict[int, dict[str, float]]) -> bool:
    """Print the figures by number of shops, and return whether all targets are met.

    The ratio is that of the most shops to the fewest. It compares CPU times where a row has them.
    """
    fewest, most, is_met = min(results), max(results), True
    ratio_max = GROWTH_MAX * most / fewest
    for title, rows in TABLES.items():
        header = [
            title,
            *(f"{it:,} shops" for it in results),
            "Target",
            f"Ratio, at most {ratio_max:g}",
            "Met",
        ]
        print(f"\n| {' | '.join(header)} |\n|---|{'--:|' * (len(header) - 1)}")
        for row in rows:
            few, many = (results[it][row.cpu or row.figure] for it in (fewest, most))
            is_row_met = row.target is None or (
                results[most][row.figure] <= row.target and (few <= 0 or many <= ratio_max * few)
            )
            cells = [row.text, *(cell_of(row, it) for it in results.values())]
            cells += [f"{row.target or ''}", f"{many / few:.1f}" if few > 0 else ""]
            print(f"| {' | '.join(cells)} | {'' if row.target is None else 'yes' if is_row_met else 'NO'} |")
            is_met &= is_row_met
    return is_met


def cell_of(row: Row, figures: dict[str, float]) -> str:
    return f"{figures[row.figure]:.3g}" + (f" (CPU {figures[row.cpu]:.3g})" if row.cpu else "")


def main() -> None:
    usual = Sizes(0)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--shops", type=int, nargs="+", default=[100, 1000], help="one chain of each size")
    parser.add_argument("--real", type=int, default=usual.real, help="how many of the shops are real")
    parser.add_argument("--old-sales", type=int, default=usual.old_sales, help="the sales in a till's image")
    parser.add_argument("--logged-sales", type=int, default=usual.logged_sales, help="those in its log")
    parser.add_argument("--idle-seconds", type=float, default=100, help="a multiple of a link's 50 s of rest")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="prepare the chains here, or use them again")
    options = parser.parse_args()
    if not 0 < options.real < min(options.shops):
        parser.error("each chain needs a real shop and an imitated one")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the services are stopped
    raise_file_limit(2 * max(options.shops) + 1024)
    for package in ("protocol", "peernode"):
        compile_dir(ROOT / package, quiet=1)
    results = {}
    with nullcontext(options.keep) if options.keep else tempfile.TemporaryDirectory() as parent:
        for shops in sorted(options.shops):
            print(f"\n## {shops:,} shops\n", flush=True)
            sizes = Sizes(shops, options.real, options.old_sales, options.logged_sales)
            results[shops] = measure(Path(parent, str(shops)).resolve(), sizes, options.idle_seconds)
    sys.exit(0 if print_tables(results) else 1)


if __name__ == "__main__":
    main()
