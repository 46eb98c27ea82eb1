"""`status --all` and `health --all`: what each member says of itself, asked through one of them."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from ..catalogue import REPORT_TOPIC
from ..client import Client
from ..client.answers import Member
from .output import Output, ago, one_line

FIELDS = {
    "version": str,
    "uptime_ms": int,
    "keys": int,
    "digest": str,
    "disk_bytes": int,
    "behind": int,
    "reasons": list,
}
COLUMNS = ("NAME", "STATE", "VERSION", "UP", "KEYS", "DIGEST", "DISK", "BEHIND", "WRONG")
SILENT = "it does not answer: it may be busy, or of a version that knows no --all"

Row = dict[str, Any]


def rows_of(node: Client) -> list[Row]:
    """One for each member that has not left. Where one does not answer, what only it knows is None."""
    reports = {}
    for reply in node.request(REPORT_TOPIC):
        with suppress(ValueError, TypeError, KeyError):  # any program may answer to a topic
            report = json.loads(reply.data or b"")
            reports[report["id"]] = {name: kind(report[name]) for name, kind in FIELDS.items()}
    return [
        row_of(member, reports.get(member["id"])) for member in node.members() if member["state"] != "left"
    ]


def row_of(member: Member, report: Row | None) -> Row:
    why = SILENT if member["state"] == "alive" else f"{member['name']} is {member['state']}: {member['why']}"
    told = report or dict.fromkeys(FIELDS) | {"version": member["version"], "reasons": [why]}
    return {
        "name": member["name"],
        "id": member["id"],
        "state": member["state"],
        "healthy": not told["reasons"],
        **told,
    }


def show_status(output: Output, rows: list[Row]) -> None:
    if not show_json(output, rows):
        output.table(COLUMNS, [cells_of(row) for row in rows])


def cells_of(row: Row) -> tuple[object, ...]:
    figures: tuple[object, ...] = ("-",) * 5
    if row["keys"] is not None:
        figures = (
            ago(row["uptime_ms"]),
            row["keys"],
            row["digest"][:8],
            f"{row['disk_bytes'] >> 20} MiB",
            row["behind"],
        )
    first, *others = row["reasons"] or ["-"]
    wrong = f"{first} (and {len(others)} more: health --all)" if others else first
    return row["name"], row["state"], row["version"], *figures, wrong


def show_health(output: Output, rows: list[Row]) -> None:
    for row in () if show_json(output, rows) else rows:
        print(f"{one_line(row['name'])}: {'healthy' if row['healthy'] else 'degraded'}")
        for reason in row["reasons"]:
            print(f"  {one_line(str(reason))}")


def show_json(output: Output, rows: list[Row]) -> bool:
    """Returns whether that is wanted."""
    if output.form == "jsonl":
        output.lines(rows)
    elif output.is_json:
        output.document(rows)
    return output.is_json
