"""What the dashboard shows of the bridges: which copies of each directory and database have the current version.

A bridge stores a new report when it has finished a change, so the evidence arrives without polling. The bridges of a
directory are also asked to confirm their reports, unless the cluster has a metered member, which that broadcast
would reach. `equal` needs this confirmation, as in `files status`.
"""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

import trio

from peernode.protocol.membership.table import MemberState

from ....api.api import Api
from ....bridge_reports import (
    COMMANDS,
    KEEP_TOPIC,
    NO_MAJORITY_MESSAGE,
    OUT_OF_SYNC_FIELDS,
    RECEIVES,
    REPORTS_KEYSPACE,
    SENDS,
    WRITER_ROLES,
    Report,
    confirm_directories,
    decode_replies,
    decode_report,
    refreshed,
    reports_agree,
    subtotals_request,
    topic_of,
    unreadable_report_doubt,
)
from ....features.surveys import dead_dropped_members, metered_names
from ....limits import DASHBOARD_PATHS_MAX
from ..api_adapter import call_for
from ..messages import HttpError, HttpRequest
from .bridge_memory import BRIDGE_MEMORY, as_running
from .cluster import PEER_REPORT_TIMEOUT_MS
from .grants import may_read
from .incoming_changes import INCOMING_CHANGES

COMMON_FIELDS = ("command", "node", "place", "keyspace", "problems", "version", "is_confirmed", "gone_ms")
SHOWN_FIELDS = {
    "files": (
        *("files", "pending", "paused", "equal", "doubts", "receive_only", "bytes_remaining"),
        *("left_out_count", "conflict_count", "local_change_count"),
    ),
    "sql keep": ("role", "doubts"),
    "sql sync": ("tables", "pending", "paused", "doubts"),
}
"""The further fields of a row, by command. Others are left out, because their types were not checked."""
DEFAULTS: Report = {
    "role": None,
    "files": None,
    "tables": (),
    "pending": 0,
    "paused": None,
    "problems": (),
    "equal": None,
}
PATH_LISTS = ("left_out", "conflicts", "local_changes", "recent")
INCOMPLETE_MESSAGE = (
    "not all bridges are listed here, so the copies were not compared: see peernode files status"
)


def stored_row(key: bytes, value: bytes) -> Report | None:
    """Return the report in an entry of the keyspace `bridges`, or only `doubts` if it cannot be read."""
    if report := decode_report(key, value):
        return as_running(key, report)
    return {"command": None, "doubts": [doubt]} if (doubt := unreadable_report_doubt(key)) else None


async def bridge_rows(
    api: Api, request: HttpRequest, stored: Sequence[Report], *, is_complete: bool
) -> list[Report]:
    """Return a row for each report among the results of `stored_row`, and for each bridge that is gone.

    `version` is `current`, `older`, `other`, or None if that is unknown. For a bridge with `gone_ms`, it describes
    the last report.
    """
    reports = [report for report in stored if report["command"]]
    doubts = [doubt for report in stored for doubt in report["doubts"]][:1]
    doubts += [INCOMPLETE_MESSAGE] * (not is_complete) + [NO_MAJORITY_MESSAGE] * (not _reaches_majority(api))
    memory = BRIDGE_MEMORY.get(api)
    gone = [gone for gone in memory.gone() if may_read(request.login, REPORTS_KEYSPACE, gone["key"].encode())]
    groups: dict[tuple[str, str], list[Report]] = {}
    for report in (reports := reports + gone):
        groups.setdefault((report["command"], report["keyspace"]), []).append(report)
    async with trio.open_nursery() as nursery:
        if not doubts:
            kept = [group for (command, _), group in groups.items() if command == COMMANDS["keep"]]
            nursery.start_soon(_compare_files, api, request, kept)
        for (command, _), group in groups.items():
            for report in group:
                report["doubts"] = doubts
            if not doubts and command in COMPARISONS:
                nursery.start_soon(COMPARISONS[command], api, request, group)
    members = api.node.members.values()
    own_name = api.node.config.name
    present = {own_name, *(member.record.name for member in members if member.state is MemberState.ALIVE)}
    return [
        _row(report) | {"is_away": report["node"] not in present, "is_local": report["node"] == own_name}
        for report in reports
    ]


async def _compare_directories(api: Api, request: HttpRequest, group: list[Report]) -> None:
    """Set `version` in the reports of the `files` bridges of one keyspace.

    The current version is that of the bridges with the newest change. If those differ, no copy counts as current.
    """
    running = [report for report in group if report["gone_ms"] is None]
    if running and not metered_names(api):
        await _confirm(api, request, running)
    for report in running:
        if "subdirectory" in report and report.get("equal"):
            report["version"] = "current"
    group = [report for report in group if "subdirectory" not in report]
    newest_ms = max(map(_changed_ms, group), default=0)
    newest = [report for report in group if _changed_ms(report) == newest_ms and _is_settled(report)]
    totals = {
        report["total"] for report in [report for report in newest if report["gone_ms"] is None] or newest
    }
    for report in group:
        if report["doubts"] or report.get("no_response"):
            continue
        if totals == {report["total"]} and _is_settled(report):
            report["version"] = "current"
        else:
            is_older = _changed_ms(report) < newest_ms and not report.get("local_change_count")
            report["version"] = "older" if is_older and report["total"] not in totals else "other"


def _changed_ms(report: Report) -> int:
    """Return the time of a directory's newest change."""
    return int(report.get("changed_ms", 0))


def _is_settled(report: Report) -> bool:
    return not any(report.get(name) for name in OUT_OF_SYNC_FIELDS)


async def _confirm(api: Api, request: HttpRequest, group: list[Report]) -> None:
    """Update the reports of one directory from their bridges' replies, and set `equal` and `doubts` in them."""
    try:
        data = subtotals_request(report.get("subdirectory", "") for report in group)
        replies = await request_reports(api, request, "files", topic_of(group[0]["keyspace"]), data)
    except HttpError as problem:
        current, doubts = group, [problem.error.message]
    else:
        current, doubts = confirm_directories(group, replies)
    is_known = not doubts and not any(report.get("no_response") for report in current)
    verdict = {"equal": reports_agree(current) if is_known else None, "doubts": doubts}
    for report, update in zip(group, current, strict=True):
        own = {"is_confirmed": not (doubts or update.get("no_response")), "command": "files"}
        report.update(update | verdict | own | {"version": None, "gone_ms": None})


async def request_reports(
    api: Api, request: HttpRequest, kind: str, topic: str, data: bytes = b""
) -> list[Report]:
    params = {"topic": topic, "data": data, "timeout_ms": PEER_REPORT_TIMEOUT_MS}
    replies = (await call_for(api, request, "event.request", params))["replies"]
    return decode_replies(kind, ((reply["origin"], reply.get("data")) for reply in replies))


async def _compare_files(api: Api, request: HttpRequest, groups: list[list[Report]]) -> None:
    """Set `version` to "current" or "other" in the status reports of `sql keep`, which are grouped by keyspace.

    A copy is current if its checksum equals that of the keyspace's only writer. Processes with `--send-only` or
    `--receive-only` do not store their current checksum, so they are asked for it, unless that request would reach a
    metered member. A single request covers all keyspaces.
    """
    asked = [
        report
        for group in groups
        if any(report["role"] in (SENDS, RECEIVES) for report in group)
        for report in group
    ]
    if asked and not metered_names(api):
        with suppress(HttpError):  # the versions stay unknown
            replies = defaultdict[str, list[Report]](list)
            for reply in await request_reports(api, request, "keep", KEEP_TOPIC):
                replies[reply["place"]].append(reply)
            for report in asked:
                if report["gone_ms"] is None and (
                    current := refreshed("keep", report, replies[report["place"]])
                ):
                    report.update(total=current["total"], is_confirmed=True)
    for group in groups:
        writers = [report for report in group if report["role"] in WRITER_ROLES and report["gone_ms"] is None]
        if len(writers) == 1 and _has_checksum(writers[0]):
            for report in filter(_has_checksum, group):
                report["version"] = "current" if report["total"] == writers[0]["total"] else "other"


def _has_checksum(report: Report) -> bool:
    return report["total"] is not None and not (report.get("problems") or report.get("transfer"))


async def _compare_tables(api: Api, request: HttpRequest, group: list[Report]) -> None:
    """Set `version` in the reports of the `sql sync` bridges of one keyspace.

    A database is current if it has nothing to send, and has received all changes that this node has.
    """

    async def compare(report: Report) -> None:
        if any(report.get(name) for name in ("pending", "paused", "held", "problems")):
            report["version"] = "other"
        elif report.get("token"):
            lacks_changes = await INCOMING_CHANGES.get(api).exist(report["keyspace"], report["token"])
            report["version"] = {True: "older", False: "current", None: None}[lacks_changes]

    if may_read(request.login, group[0]["keyspace"]):
        async with trio.open_nursery() as nursery:
            for report in group:
                nursery.start_soon(compare, report)


COMPARISONS = {"files": _compare_directories, "sql sync": _compare_tables}
"""For each kind of command whose copies are compared keyspace by keyspace, the function that does that."""


def _reaches_majority(api: Api) -> bool:
    states = [member.state for member in api.node.members.values() if member.state is not MemberState.LEFT]
    return 2 * (states.count(MemberState.ALIVE) + 1) > len(states) + 1 + len(dead_dropped_members(api))


def _row(report: Report) -> Report:
    row = {
        name: report[name] for name in (*COMMON_FIELDS, *SHOWN_FIELDS[report["command"]]) if name in report
    }
    if report["command"] == "files":
        row |= {name: report.get(name, [])[:DASHBOARD_PATHS_MAX] for name in PATH_LISTS}
    return DEFAULTS | {name: _encodable(value) for name, value in row.items()}


def _encodable(value: object) -> object:
    """Escape the lone surrogates that stand for the bytes of a path which is not UTF-8."""
    if isinstance(value, dict):
        return {_encodable(name): _encodable(item) for name, item in value.items()}
    if isinstance(value, list):
        return [*map(_encodable, value)]
    return value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value
