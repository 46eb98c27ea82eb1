"""What the dashboard shows of the bridges. A directory is `equal` on the same evidence as in `files status`."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from peernode.protocol.membership.table import MemberState

from ....api.api import Api
from ....bridge_reports import (
    COMMANDS,
    NO_MAJORITY_MESSAGE,
    Report,
    confirm_directories,
    decode_replies,
    decode_report,
    reports_agree,
    topic_of,
    unreadable_report_doubt,
)
from ....limits import DASHBOARD_PATHS_MAX
from ..api_adapter import call_for
from ..messages import HttpError, HttpRequest
from .cluster import PEER_REPORT_TIMEOUT_MS

COMMON_FIELDS = ("command", "node", "place", "keyspace", "problems")
SHOWN_FIELDS = {
    "files": (
        *("files", "pending", "paused", "equal", "doubts", "receive_only", "bytes_remaining"),
        *("left_out_count", "conflict_count", "local_change_count"),
    ),
    "sql keep": ("role",),
    "sql sync": ("tables", "pending", "paused"),
}
"""The further fields of a row, by command. Others are left out, because their types were not checked."""
DEFAULTS: Report = {"role": None, "files": None, "tables": (), "pending": 0, "paused": None, "problems": ()}
PATH_LISTS = ("left_out", "conflicts", "local_changes", "recent")
INCOMPLETE_MESSAGE = (
    "not all bridges are listed here, so the copies were not compared: see peernode files status"
)
OLD_BRIDGE_MESSAGE = "a bridge of version 0.2 cannot confirm its report: upgrade it"


def stored_row(key: bytes, value: bytes) -> Report | None:
    """Return the report in an entry of the keyspace `bridges`, or only `doubts` if it cannot be read."""
    if report := decode_report(key, value):
        return report | {"command": COMMANDS[key.partition(b"/")[0].decode()], "doubts": []}
    return {"command": None, "doubts": [doubt]} if (doubt := unreadable_report_doubt(key)) else None


async def bridge_rows(
    api: Api, request: HttpRequest, stored: Sequence[Report], *, is_complete: bool
) -> list[Report]:
    """Return a row for each report among the results of `stored_row`. `equal` is None where it is unknown."""
    reports = [it for it in stored if it["command"]]
    doubts = [doubt for it in stored for doubt in it["doubts"]][:1]
    doubts += [INCOMPLETE_MESSAGE] * (not is_complete) + [NO_MAJORITY_MESSAGE] * (not _reaches_majority(api))
    groups: dict[str, list[Report]] = {}
    for report in reports:
        if report["command"] == "files":
            groups.setdefault(report["keyspace"], []).append(report)
    async with trio.open_nursery() as nursery:
        for group in groups.values():
            nursery.start_soon(_compare, api, request, group, doubts)
    return [_row(it) for it in reports]


async def _compare(api: Api, request: HttpRequest, group: list[Report], doubts: list[str]) -> None:
    """Set `equal` and `doubts` in the reports of one keyspace, and update them from their bridges' replies."""
    current = group
    if not all(it.get("responds") for it in group):
        doubts = [*doubts, OLD_BRIDGE_MESSAGE]
    if not doubts and reports_agree(group):
        params = {"topic": topic_of(group[0]["keyspace"]), "timeout_ms": PEER_REPORT_TIMEOUT_MS}
        try:
            replies = (await call_for(api, request, "event.request", params))["replies"]
        except HttpError as problem:
            doubts = [problem.error.message]
        else:
            decoded = decode_replies("files", ((it["origin"], it.get("data")) for it in replies))
            current, doubts = confirm_directories(group, decoded)
    is_known = not doubts and not any(it.get("no_response") for it in current)
    verdict = {"equal": reports_agree(current) if is_known else None, "doubts": doubts}
    for report, update in zip(group, current, strict=True):
        report.update(update | verdict | {"command": "files"})


def _reaches_majority(api: Api) -> bool:
    states = [it.state for it in api.node.members.values() if it.state is not MemberState.LEFT]
    return 2 * (states.count(MemberState.ALIVE) + 1) > len(states) + 1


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
        return {_encodable(name): _encodable(it) for name, it in value.items()}
    if isinstance(value, list):
        return [*map(_encodable, value)]
    return value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value
