"""Determines whether the copies of a synchronized directory are equal, for `files status` and `files recover`.

A stored report can be stale, for example if its bridge is suspended or busy. Each bridge is therefore
sent a request for confirmation. It responds after examining all changes that it has been notified of.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from ....bridge_reports import (
    NO_MAJORITY_MESSAGE,
    OUT_OF_SYNC_FIELDS,
    SUBTOTALS_MAX,
    Report,
    confirm_directories,
    reports_agree,
    subtotals_request,
    topic_of,
)
from ....client import Client
from ....limits import REPORTED_NAMES_MAX
from ...main_loop import Bridge, request_reports, survey_reports
from ...replica_freshness import leaf_doubts, reaches_majority
from ...report_pacing import is_working
from ...status_requests import StatusRequests
from ..ignore.rules import IGNORE_FILE
from ..path_versions import display_path

PROGRESS_FIELDS = ("bytes_done", "bytes_remaining")
REPLY_FIELDS = ("files", "total", "changed_ms", "is_emptied", *OUT_OF_SYNC_FIELDS, *PROGRESS_FIELDS)
"""The fields of its report with which a bridge replies to a status request."""
INTERNAL_FIELDS = (
    "place",
    "total",
    "subtotals",
    "scanning",
    "responds",
    "max_file_size",
    "is_emptied",
    "changed_ms",
)


def directory_statuses(node: Client, keyspace: str | None) -> list[Report]:
    """Return the status of each directory that has a running bridge, optionally in one keyspace only.

    `doubts` has the reasons why a directory may be missing from the comparison.
    """
    has_majority = reaches_majority(node)
    reports, unreadable = survey_reports(node, "files")
    out_of_sync = leaf_doubts(node) if has_majority and reports else []
    groups: dict[str, list[Report]] = {}
    for report in reports:
        if keyspace in (None, report["keyspace"]):
            groups.setdefault(report["keyspace"], []).append(report)
    directories = []
    for name, stored in groups.items():
        group, doubts = stored, unreadable
        if has_majority and not doubts:
            current, doubts = current_reports(node, name, stored)
            # A bridge does not respond in the middle of a long merge, or while it retries. Its report says why.
            group = [
                old if new.get("no_response") and (is_working("files", old) or old.get("problems")) else new
                for old, new in zip(stored, current, strict=True)
            ]
        doubts = doubts + out_of_sync
        verdict = {"equal": has_majority and not doubts and reports_agree(group), "doubts": doubts}
        for report in group:
            if not has_majority:
                report["problems"] = [*report.get("problems", ()), NO_MAJORITY_MESSAGE]
                report["no_majority"] = True
            fields = {name: value for name, value in report.items() if name not in INTERNAL_FIELDS}
            fields |= {name: fields.get(name, 0) for name in PROGRESS_FIELDS}
            directories.append(
                {"saved_in": None, "problems": [], **fields, "folder": report["place"], **verdict}
            )
    return directories


def current_reports(
    node: Client, keyspace: str, stored: list[Report], subdirectories: Iterable[str] = ()
) -> tuple[list[Report], list[str]]:
    """Ask a keyspace's `peernode files` processes for their current status reports.

    Returns the updated `stored` reports, and a warning for each process that is not listed in them.

    The report of a whole directory also gets a checksum (in `subtotals`) for each of `subdirectories`, and for each
    subdirectory that the reports name.
    """
    data = subtotals_request([*subdirectories, *(report.get("subdirectory", "") for report in stored)])
    return confirm_directories(stored, request_reports(node, "files", topic_of(keyspace), data))


def path_fields(conflicts: set[bytes], left_out: dict[bytes, str]) -> Report:
    """Return the fields of a report that count and list conflict copies and skipped paths."""
    return {
        "conflict_count": len(conflicts),
        "conflicts": [display_path(path) for path in sorted(conflicts)[:REPORTED_NAMES_MAX]],
        "left_out_count": len(left_out),
        "left_out": [
            {"path": display_path(path), "why": left_out[path]}
            for path in sorted(left_out)[:REPORTED_NAMES_MAX]
        ],
    }


def skipped_problem(reasons: dict[bytes, str]) -> str:
    """Return the problem message for paths that cannot be synchronized, or "" if there are none."""
    if not reasons:
        return ""
    first, others = min(reasons), len(reasons) - 1
    more = f", and neither are {others} more paths (see peernode files status)" if others else ""
    return (
        f"{display_path(first)} is not synchronized ({reasons[first]}){more}; "
        f"remove the cause, or list the path in {IGNORE_FILE.decode()}"
    )


class FilesStatusResponder:
    """Serves `files status` requests in the main loop of a bridge."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self._requests = StatusRequests(bridge, topic_of(bridge.keyspace))

    @contextmanager
    def responding(
        self, report: Callable[[], Report], subtotals: Callable[[set[bytes]], dict[bytes, int]]
    ) -> Iterator[bool]:
        """After the block, answer the status requests that had arrived before it. Yield whether there are any."""
        if self._bridge.may_report:
            self._requests.subscribe()
        requests = self._requests.take()
        yield bool(requests)
        if requests:
            fields = {name: value for name, value in report().items() if name in REPLY_FIELDS}
            fields |= {"node": self._bridge.name, "place": self._bridge.location}
            asked = [
                set(event.data.split(b"\0", SUBTOTALS_MAX)) if event.data else set() for event in requests
            ]
            totals = subtotals(set().union(*asked)) if any(asked) else {}
            for request, paths in zip(requests, asked, strict=True):
                own = {path.decode(errors="replace"): totals[path] for path in paths & totals.keys()}
                self._requests.reply(request, fields | ({"subtotals": own} if own else {}))
