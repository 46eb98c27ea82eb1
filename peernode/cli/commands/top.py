"""The `top` command: a live view of the load on every member."""

import io
import shutil
import sys
from contextlib import redirect_stdout
from functools import partial
from itertools import islice, pairwise

import click

from ...client import Client, NotFound
from ...client.diagnostic_reports import watch_reports
from ...text.terminal import truncate
from ..global_options import Context, Duration, client_command
from ..output import Output, format_age
from ..polling import poll
from .status_all import Row, key_count_text, problem_summary, row_of

COLUMNS = (
    "NAME",
    "STATE",
    "KEYS",
    "CALLS/S",
    "WRITES/S",
    "STORED/S",
    "IN/S",
    "OUT/S",
    "CPU",
    "FSYNC",
    "LOOP",
    "BEHIND",
    "WRONG",
)
COUNTERS = ("requests", "written", "stored", "received_bytes", "sent_bytes", "cpu_ms")
"""The metrics that are cumulative since the daemon started. Each is also reported as a rate, `NAME_per_s`."""
CLEAR_SCREEN = "\x1b[H\x1b[J"


@client_command("top")
@click.option(
    "--every", "every_ms", type=Duration(), default="1s", metavar="1s", help="Interval between updates."
)
@click.option(
    "-n",
    "--count",
    type=click.IntRange(1),
    metavar="N",
    help="Exit after N updates. Default: unlimited for a table in a terminal, otherwise 1.",
)
@click.option("--ask", multiple=True, metavar="NAME", help="Poll this metered member at every update.")
def top(context: Context, every_ms: int, count: int | None, ask: tuple[str, ...]) -> None:
    """Show the load of every member, updated each second until interrupted.

    KEYS is counted as by `status`. CALLS counts client requests, WRITES the writes made on that node, and STORED the
    writes that it stores from all nodes. IN and OUT are the bytes exchanged with other nodes. FSYNC is the time that
    a commit waits for the disk, and LOOP is the event loop's lag. BEHIND is the number of writes that the node has
    not received yet. WRONG shows the problems that `health` reports on that node.

    A metered member is asked only every few minutes. Its row has no rates, and STATE shows the age of its figures.

    \b
    peernode top
    peernode top --count 1 --json
    """
    is_live = sys.stdout.isatty() and not context.output.is_json
    samples = pairwise(poll(context, partial(watch_rows, ask=ask), lambda _: every_ms / 1000))
    for before, now in islice(samples, count or (None if is_live else 1)):
        earlier = {row["id"]: row for row in before}
        rows = [row | rates_of(row, earlier.get(row["id"])) for row in now]
        if context.output.is_json:
            context.output.lines([rows])
        elif is_live and count != 1:
            print(CLEAR_SCREEN + render_screen(context.output, rows), flush=True)
        else:
            context.output.table(COLUMNS, [cells_of(row) for row in rows])
            sys.stdout.flush()


def watch_rows(node: Client, ask: tuple[str, ...]) -> list[Row]:
    """Return a row for each member that has not left. `age_ms` is None unless it has an older report."""
    reports = watch_reports(node, ask)
    if unknown := sorted({*ask} - {member["name"] for member, _ in reports}):
        raise NotFound(
            f"no member is named {unknown[0]}, or it has been stopped", hint="see peernode members"
        )
    rows = []
    for member, report in reports:
        row: Row = {"age_ms": None, **row_of(member, report)}
        is_spared = member.get("network") == "metered" and member["name"] not in ask
        if report is None and is_spared and member["state"] == "alive":
            row["reasons"] = [f"no report yet from this metered member; use --ask {member['name']}"]
        rows.append(row)
    return rows


def rates_of(row: Row, before: Row | None) -> Row:
    """Return a member's per-second rates between two samples.

    The rates are None if the member did not respond both times, or was restarted in between.
    """
    has_samples = all(
        sample and sample["uptime_ms"] is not None and sample["age_ms"] is None for sample in (row, before)
    )
    if before is None or not has_samples or (elapsed_ms := row["uptime_ms"] - before["uptime_ms"]) <= 0:
        return {f"{name}_per_s": None for name in COUNTERS}
    return {
        f"{name}_per_s": round(max(0, row[name] - before[name]) * 1000 / elapsed_ms, 1) for name in COUNTERS
    }


def cells_of(row: Row) -> tuple[object, ...]:
    rates = ["-"] * len(COUNTERS)
    if row["cpu_ms_per_s"] is not None:
        *counts, cpu_ms = (row[f"{name}_per_s"] for name in COUNTERS)
        rates = [*map(abbreviate, counts), f"{cpu_ms / 10:.0f}%"]
    keys, *others = ["-"] * 4
    if row["keys"] is not None:
        keys = key_count_text(row)
        others = [f"{row['sync_ms']:.1f}ms", f"{row['loop_lag_ms']:.0f}ms", row["behind"]]
    state = row["state"] if row["age_ms"] is None else f"{row['state']} ({format_age(row['age_ms'])} old)"
    return row["name"], state, keys, *rates, *others, problem_summary(row)


def abbreviate(number: float) -> str:
    for size, unit in ((1e6, "M"), (1e3, "k")):
        if number >= size:
            return f"{number / size:.1f}{unit}"
    return f"{number:.0f}"


def render_screen(output: Output, rows: list[Row]) -> str:
    """Render the table, cropped to the terminal. Problems are listed below it, to get the full width."""
    with redirect_stdout(io.StringIO()) as table:
        output.table(COLUMNS[:-1], [cells_of(row)[:-1] for row in rows])
        if problems := [(row["name"], reason) for row in rows for reason in row["reasons"]]:
            print()
            output.table(("NAME", "WRONG"), problems)
    width, height = shutil.get_terminal_size()
    return "\n".join(truncate(line, width) for line in table.getvalue().splitlines()[: height - 1])


COMMANDS = {"top": top}
