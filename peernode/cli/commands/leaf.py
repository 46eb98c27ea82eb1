"""The `leaf` commands, which show the leaves of a cluster from any member."""

import time
from collections import defaultdict
from contextlib import suppress

from ...bridge_reports import Report, equals_subtotal, reports_agree
from ...bridges.files.comparison.convergence_check import current_reports
from ...bridges.main_loop import survey_reports
from ...client import Client, PeernodeError
from ...client.errors import NotAllowed
from ...text.leaves import Leaf, LeafBridge, leaf_remarks, leaf_state
from ...text.terminal import one_line, truncate
from ..global_options import Context, plain_group
from ..leaf_list import (
    Patience,
    all_leaves,
    away_option,
    joined_problems,
    member_problems,
    problem_text,
    problems_option,
)
from ..output import EXIT_DEGRADED, format_age
from .members import tags_text

# The maximum widths of the texts that a leaf chooses itself, so that one leaf cannot spoil the whole table.
VERSION_COLUMNS_MAX = 16
TAGS_COLUMNS_MAX = 48
DETAILS_COLUMNS_MAX = 400


@plain_group
def leaf() -> None:
    """List the leaves: nodes that store only the keys granted to one user."""


@leaf.subcommand("list")
@away_option(
    help="List only leaves that have been away for longer than this, and exit with 8 if there are any. With "
    "--problems, this is the limit for absences, and that one applies to all other problems.",
)
@problems_option(
    help="List only sites that have been away or have had any problem for longer than this, and exit with 8 if "
    "there are any. Members with such problems are named on standard error, and count too.",
)
def list_leaves(context: Context, away_ms: int | None, problem_ms: int | None) -> int:
    """List the leaves that have contacted any member.

    A leaf is "current" if it is connected and has been sent every change to its keys, "behind" while it is catching
    up, and otherwise "away". It is listed until `peernode user revoke` or `peernode user remove` ends its access.

    VERSION, TAGS and DETAILS come from the leaf's last report. DETAILS shows the site's problems, and whether each of
    its `files` and `sql` commands is idle, busy, stuck or stopped. If a member has a copy of the same directory or
    database, "equal" or "differs" replaces "idle". Use --json to see the whole report.

    \b
    peernode leaf list
    peernode leaf list --problems 10m
    peernode leaf list --problems 10m --away 2d
    peernode leaf list --away 10m --json
    """
    with context.connect() as node:
        reports = []
        with suppress(PeernodeError):  # a user who may not read the reports still gets the list
            reports = survey_reports(node, "files")[0]
        leaves, members = list(all_leaves(node, with_expected=problem_ms is not None)), []
        patience = Patience(problem_ms or 0, away_ms)
        if problem_ms is not None:
            members = list(filter(patience.is_exceeded, member_problems(node)))
            leaves = list(filter(patience.is_exceeded, leaves))
        elif away_ms is not None:
            leaves = [leaf for leaf in leaves if leaf["away_ms"] > away_ms and not leaf.get("replaced")]
        confirm_equality(node, leaves, reports)
        time_ms = node.info()["time_ms"]
    output = context.output
    if output.is_json:
        output.json_list(leaves)
    elif leaves and problem_ms is not None:
        output.table(
            ("USER", "STATE", "FOR", "ID", "PROBLEMS"), [problem_row(leaf, patience) for leaf in leaves]
        )
    elif leaves:
        header = ("USER", "STATE", "MEMBER", "CONTACT", "UPLOAD", "ID", "VERSION", "TAGS", "DETAILS")
        output.table(header, [leaf_row(leaf, time_ms) for leaf in leaves])
    elif problem_ms is None and away_ms is not None:
        output.notice("no leaf has been away for that long")
    elif problem_ms is None:
        output.notice("no leaf of a current user has connected")
    elif not members:
        output.notice("no site has had a problem for that long")
    for member in members:
        output.notice(f"the member {one_line(member['name'])}: {problem_text(member, patience)}")
    return EXIT_DEGRADED if members or (leaves and (away_ms, problem_ms) != (None, None)) else 0


def problem_row(row: Leaf, patience: Patience) -> tuple[str, ...]:
    problems = one_line(joined_problems(row))
    return row["user"], leaf_state(row), format_age(patience.counted_ms(row)), row["id"][:8] or "-", problems


def confirm_equality(node: Client, leaves: list[Leaf], reports: list[Report]) -> None:
    """Reset `equal` to None for each directory in `leaves` that may have been compared with an outdated checksum.

    The daemon compares a leaf's checksum with the stored `reports` of the members' `peernode files` processes, which
    lag behind a change. This function asks those processes for their current state, and keeps `equal` only if they
    confirm the reports within the client's timeout. The caller must read `reports` before it reads `leaves`.

    The same request, one for each keyspace, decides `equal` for the copies of subdirectories.
    """
    deadline_s = time.monotonic() + node.timeout_s
    groups = defaultdict[str, list[LeafBridge]](list)
    for bridge in (bridge for row in leaves for bridge in row["bridges"]):
        if bridge["equal"] or (bridge.get("subtotal") and bridge["state"] == "idle"):
            groups[bridge["keyspace"]].append(bridge)
    wholes = defaultdict[str, list[Report]](list)
    alive = {member["name"] for member in node.members() if member["state"] == "alive"} if groups else set()
    for report in reports:
        if "subdirectory" not in report and report["node"] in alive:
            wholes[report["keyspace"]].append(report)
    for keyspace, bridges in groups.items():
        with suppress(NotAllowed):  # if the user may not ask the bridges, the daemon's result stands
            if stored := wholes[keyspace]:
                names = (bridge.get("subdirectory", "") for bridge in bridges)
                is_late = time.monotonic() > deadline_s
                current = [] if is_late else current_reports(node, keyspace, stored, names)[0]
                is_confirmed = bool(current) and reports_agree(stored + current)
                for bridge in bridges:
                    is_part = "subdirectory" in bridge
                    bridge["equal"] = equals_subtotal(bridge, current) if is_part else is_confirmed or None


def leaf_row(row: Leaf, time_ms: int) -> tuple[str, ...]:
    def ago(at_ms: int | None) -> str:
        return "-" if at_ms is None else f"{format_age(max(0, time_ms - at_ms))} ago"

    contact_ms = row["last_contact_ms"] or 0
    return (
        row["user"],
        leaf_state(row),
        row["member"] or "-",
        f"<{round((time_ms - contact_ms) / 1000)}s ago" if row["connected"] else ago(contact_ms or None),
        ago(row["last_upload_ms"]),
        row["id"][:8],
        truncate(one_line(row["version"]), VERSION_COLUMNS_MAX) or "-",
        truncate(one_line(tags_text(row)), TAGS_COLUMNS_MAX),
        truncate(one_line("; ".join(leaf_remarks(row))), DETAILS_COLUMNS_MAX) or "-",
    )


COMMANDS = {"leaf": leaf}
