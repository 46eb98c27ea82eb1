"""The `logs` command: prints the recent logs of one or all daemons in time order, without access to
their machines.
"""

from typing import NamedTuple

import click

from ...activity_reports import LogLine, LogPage
from ...client import Client
from ...client.diagnostic_reports import collect_reports, missing_report_reason
from ...log import LEVELS, format_event
from ...text.point_in_time import format_time
from ..global_options import Context, client_command
from ..output import one_line
from ..polling import poll
from .status_all import note_omitted_leaves

POLL_INTERVAL_S, METERED_POLL_INTERVAL_S = 0.3, 10.0


class LogBatch(NamedTuple):
    """The new log lines from one poll, each paired with the name of its node."""

    lines: list[tuple[str, LogLine]]
    has_more: bool


class ClusterLogReader:
    """Reads the logs of one or all members incrementally, keeping a cursor for each member."""

    def __init__(self, context: Context, last: int, *, all_members: bool) -> None:
        self._context = context
        self._last = last
        self._all_members = all_members
        self._cursors: dict[str, str] = {}
        self._unresponsive: set[str] = set()
        self.names: dict[str, str] = {}
        """Member names, keyed by the short node id that appears in the `peer` field of log lines."""
        self.interval_s = POLL_INTERVAL_S
        self.name_width = 0
        """The length of the longest member name, or 0 if only the local log is read."""

    def read(self, node: Client) -> LogBatch:
        pages = self._member_pages(node) if self._all_members else self._own_page(node)
        self._cursors |= {member: page["next"] for member, _, page in pages}
        lines = [(name, line) for _, name, page in pages for line in page["lines"]]
        return LogBatch(lines, any(page["more"] for *_, page in pages))

    def _own_page(self, node: Client) -> list[tuple[str, str, LogPage]]:
        page = node.call("node.log", after=self._cursors.get(""), last=self._last)
        return [("", page["name"], page)]

    def _member_pages(self, node: Client) -> list[tuple[str, str, LogPage]]:
        reports = collect_reports(node, "log", after=self._cursors, last=self._last)
        if not self.names:
            note_omitted_leaves(node, self._context.output.notice, "logs")
        self.names |= {member["id"][:8]: member["name"] for member, _ in reports}
        self.name_width = max(self.name_width, *(len(member["name"]) for member, _ in reports))
        if any(member.get("network") == "metered" for member, _ in reports):
            self.interval_s = METERED_POLL_INTERVAL_S
        unresponsive = {member["id"]: member for member, page in reports if page is None}
        for member in (unresponsive[name] for name in unresponsive.keys() - self._unresponsive):
            self._context.output.notice(
                f"the log of {member['name']} is currently unavailable; {missing_report_reason(member)}"
            )
        self._unresponsive = set(unresponsive)
        return [(member["id"], member["name"], page) for member, page in reports if page is not None]


@client_command("logs")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until interrupted.")
@click.option(
    "--all",
    "of_all",
    is_flag=True,
    help="Merge the logs of all members, ordered by cluster time. Leaves are omitted.",
)
@click.option(
    "-n",
    "--lines",
    "last",
    type=click.IntRange(0),
    default=50,
    metavar="N",
    help="Start with the last N lines of each node.",
)
@click.option(
    "--level",
    type=click.Choice(LEVELS),
    default=LEVELS[0],
    help="Print only lines of this severity or higher.",
)
def logs(context: Context, follow: bool, of_all: bool, last: int, level: str) -> None:
    """Print the recent log of this node, or of all members.

    A daemon keeps its last 1,000 lines in memory until it exits. With --follow --all, the lines of an unreachable
    member are printed when it becomes reachable again. If a member is metered, the logs are polled only every 10 s.

    \b
    peernode logs
    peernode logs -f --all
    """
    reader, lines = ClusterLogReader(context, last, all_members=of_all), []
    for batch in poll(context, reader.read, lambda batch: 0 if batch.has_more else reader.interval_s):
        lines += batch.lines
        if batch.has_more:
            continue
        for name, line in sorted(lines, key=lambda named_line: named_line[1]["at_ms"]):
            if line["level"] not in LEVELS[: LEVELS.index(level)]:
                show(context, name, line, reader)
        lines.clear()
        if not follow:
            return


def show(context: Context, name: str, line: LogLine, reader: ClusterLogReader) -> None:
    if context.output.is_json:
        context.output.lines([{"node": name, **line}])
    else:
        fields = {
            field: reader.names.get(text, text) if field == "peer" else text
            for field, text in line["fields"].items()
        }
        text = f"{format_time(line['at_ms'])} {format_event(line['level'], line['event'], fields)}"
        width = reader.name_width
        print(one_line(f"{name:<{width}}  {text}" if width else text), flush=True)


COMMANDS = {"logs": logs}
