"""`status --all` and `health --all`: collects every member's own report through one node."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from ...activity_reports import MetricsReport
from ...client import Client
from ...client.diagnostic_reports import collect_replies, missing_report_reason
from ...client.errors import PeernodeError
from ...responses import Member
from ..output import Output, format_age, one_line

COLUMNS = ("NAME", "STATE", "VERSION", "UP", "KEYS", "DIGEST", "DISK", "BEHIND", "WRONG")

Row = dict[str, Any]


def collect_rows(node: Client) -> list[Row]:
    """Return a status row for each member that has not left. An unresponsive member's metrics are None."""
    rows = []
    for member, reply in collect_replies(node, "figures"):
        rows.append(row := row_of(member, reply and reply["figures"]))
        if reply and (kinds := reply.get("reason_kinds")) and all(kind.get("is_awaited") for kind in kinds):
            row |= {"healthy": True, "reasons": [], "is_awaited": True}  # version 1.0 lists them as reasons
    return rows


def note_omitted_leaves(node: Client, note: Callable[[str], None], command: str) -> None:
    """Print a note that `--all` omits the cluster's leaves, if it has any.

    On a leaf, the note says that `--all` shows only that node.
    """
    with suppress(PeernodeError):  # a witness has no list of leaves
        if "leaf" in node.status():
            note("--all shows only this node, because it is a leaf; run the command on a member")
        elif node.call("leaf.list", limit=1)["items"]:
            note(f"--all omits leaves; see `peernode leaf list`, or run `peernode {command}` on the leaf")


def row_of(member: Member, metrics: MetricsReport | None) -> Row:
    unknown = dict.fromkeys(MetricsReport.__annotations__)
    reported = metrics or unknown | {"version": member["version"], "reasons": [missing_report_reason(member)]}
    identity = {"name": member["name"], "id": member["id"], "state": member["state"]}
    return {**identity, "healthy": not reported["reasons"], **reported}


def show_status(output: Output, rows: list[Row]) -> None:
    if output.is_json:
        output.json_list(rows)
    else:
        output.table(COLUMNS, [cells_of(row) for row in rows])


def cells_of(row: Row) -> tuple[object, ...]:
    metrics: tuple[object, ...] = ("-",) * 5
    if row["keys"] is not None:
        metrics = (
            format_age(row["uptime_ms"]),
            key_count_text(row),
            row["digest"][:8],
            f"{row['disk_bytes'] >> 20} MiB",
            row["behind"],
        )
    return row["name"], row["state"], row["version"], *metrics, problem_summary(row)


def key_count_text(figures: Mapping[str, Any]) -> str:
    """Return the number of users' keys on a node."""
    count = figures["user_keys"]
    return "-" if count is None else str(count)


def problem_summary(row: Row) -> str:
    first, *others = row["reasons"] or ["-"]
    return f"{first} (and {len(others)} more: health --all)" if others else str(first)


def show_health(output: Output, rows: list[Row]) -> None:
    if output.is_json:
        output.json_list(rows)
        return
    for row in rows:
        print(f"{one_line(row['name'])}: {'healthy' if row['healthy'] else 'degraded'}")
        for reason in row["reasons"]:
            print(f"  {one_line(str(reason))}")
