"""Queries the running `sql keep` bridges for their file checksums, so that `sql status` is not based on stale
reports.
"""

from contextlib import suppress
from itertools import takewhile

from ....bridge_reports import COMMANDS, RECEIVES, SENDS, WRITER_ROLES, Report, refreshed
from ....bridge_reports import KEEP_TOPIC as TOPIC
from ....client import Client, PeernodeError
from ...cluster_clock import ClusterClock
from ...main_loop import RESPONSE_TIMEOUT_S, request_reports, survey_reports
from ...replica_freshness import leaf_doubts, using_timeout
from .page_checksums import FileHead, FileSnapshot
from .sender_reports import SenderReport, latest_reports
from .sent_store import SentStore, open_page_store
from .transfer import Transfer

COPIES_AFTER = b"copies after "
"""The prefix of a status request to a `sql keep` that receives many databases.

It asks for the copies whose keyspaces sort after the rest of the request.
"""
PAGES_MAX = 256
"""The most paginated status replies that are read from one `sql keep` that receives many databases."""


def statuses(node: Client) -> list[Report]:
    """Return the status of each running `sql keep` process.

    `equal` is true if both that process's file and the writer's were just found to match the version held by a
    majority of voters, or by this node if the writer runs with `--send-only` (a sender). `checked` is false if either
    process or the voters did not respond, or if a report, which may be the writer's, cannot be read. A `sql keep`
    that receives many databases (a collector) has a status for each of its copies, in which `current` tells whether
    the file has the version that its own node stores. `report_fields` describes the comparison of a copy with its
    sender's last report.
    """
    stored, doubts = survey_reports(node, "keep")
    with using_timeout(node, min(node.timeout_s, RESPONSE_TIMEOUT_S)):
        # These are read first, so that a copy does not lack a version merely because it was asked earlier.
        reported = latest_reports(node) if any(report["role"] == RECEIVES for report in stored) else {}
        groups: dict[str, list[Report]] = {}
        for bridge in refresh_reports(node, stored, COPIES_AFTER):
            for report in copies_of(node, bridge) if "copies" in bridge else [bridge]:
                groups.setdefault(report["keyspace"], []).append(report)
        compared = (
            name for name, group in groups.items() if not all(report.get("collects") for report in group)
        )
        heads = {} if doubts else {name: head_of(node, name, groups[name]) for name in compared}
        for name, group in groups.items():
            for report in group:
                if report["role"] == RECEIVES and not report.get("collects"):
                    locate(node, report, reported.get(name))
    now_ms = ClusterClock(node).now_ms()
    found = []
    for name, group in sorted(groups.items()):
        for report in group:
            status = status_of(report, heads.get(name), group, now_ms)
            found.append(status | report_fields(report, status, group, reported.get(name)))
    note_leaf_senders(node, [report for report in found if report["has_sender"] is False])
    return found


def locate(node: Client, copy: Report, last: SenderReport | None) -> None:
    """Add the fields `has_sender` and `position` to the status report of a `--receive-only` copy of one database.

    A `sql keep` that receives many databases reports these fields itself. `position` is a fencing token and an offset
    in the sender's log. It is set to the end of the log if the copy has a later version than the one that the sender
    last reported (`last`), because the copy of a busy database is seldom exactly at that end.
    """
    with suppress(PeernodeError):
        store = open_page_store(node, copy["keyspace"])
        copy["has_sender"] = store.has_sender
        if isinstance(store, SentStore) and last and last.version.total != copy["total"]:
            for edition in store.editions()[:1]:
                passed = takewhile(lambda total: total != last.version.total, reversed(edition.totals))
                if copy["total"] in passed:
                    copy["position"] = edition.head.fence, edition.head.end


def report_fields(copy: Report, status: Report, group: list[Report], last: SenderReport | None) -> Report:
    """Return the fields of `sql status` that compare a receive-only copy with the last report of its `--send-only`.

    If that sender runs on a member and `status` shows equal files, its answer to this request counts as the report.
    Otherwise the stored report `last` is used.

    `report_equal` is true if the copy has the reported version or a later one, and None if either is unknown.
    `has_sender` is None for anything but the copy of a keyspace without failover.
    """
    fields: Report = dict.fromkeys(
        ("has_sender", "sender", "sender_is_leaf", "report_equal", "report_age_ms")
    )
    if copy["role"] != RECEIVES or not copy.get("has_sender"):
        return fields
    running = next((report["node"] for report in group if report["role"] == SENDS), None)
    fields |= {"has_sender": bool(running or last), "sender": running}
    if running and status["equal"]:
        return fields | {"sender_is_leaf": False, "report_equal": True, "report_age_ms": 0}
    if last is None:
        return fields
    position: list[int] = [*(copy.get("position") or []), 0, 0]
    fence, end = position[:2]
    is_met = None if copy["total"] is None else last.is_met_by(FileSnapshot(fence, end, copy["total"]))
    known = {"sender": last.sender, "sender_is_leaf": last.is_leaf}
    return fields | known | {"report_equal": is_met, "report_age_ms": last.age_ms}


def note_leaf_senders(node: Client, orphans: list[Report]) -> None:
    """Set `has_sender` in each status in `orphans` to whether a leaf reports a `sql keep` that sends to its keyspace.

    `orphans` are the statuses of receive-only copies with no known sender. A member forgets the senders' reports
    when it restarts, and then knows the sender of an absent leaf only in this way.
    """
    keyspaces, after = set[str](), "" if orphans else None
    with suppress(PeernodeError):  # this node is a leaf, or the user may not list them
        while after is not None:
            page = node.call("leaf.list", after=after)
            bridges = (
                bridge
                for leaf in page["items"]
                for bridge in leaf["bridges"]
                if bridge["command"] == COMMANDS["keep"]
            )
            keyspaces.update(bridge["keyspace"] for bridge in bridges if bridge.get("role") != RECEIVES)
            after = page["next"]
    for status in orphans:
        status["has_sender"] = status["keyspace"] in keyspaces


def copies_of(node: Client, collector: Report) -> list[Report]:
    """Return a status report for each database of a `sql keep` that receives many (a collector).

    `collector` is its first reply, and this function requests the further pages.

    The collector's own report is included if it has no copies, or if some of them are missing.
    """
    page, rows = collector, [*collector["copies"]]
    own = {name: value for name, value in collector.items() if name not in ("copies", "has_more")}
    for _ in range(PAGES_MAX):
        if not (page.get("has_more") and page.get("copies")):
            break
        (page,) = refresh_reports(node, [own], COPIES_AFTER + rows[-1]["keyspace"].encode())
        rows += page.get("copies", ())

    def report_of(row: Report) -> Report:
        name = row["keyspace"][len(own["keyspace"]) - 1 :]
        place = f"{own['place']}/{name}.db" if row["has_file"] else own["place"]
        return own | row | {"node": own["node"], "role": own["role"], "place": place}

    if page.get("has_more") is not False:
        return [*map(report_of, rows), own]
    return [*map(report_of, rows)] or [own | {"collects": False}]


def refresh_reports(node: Client, stored: list[Report], data: bytes = b"") -> list[Report]:
    """Request a current report from each running `sql keep`.

    Without a response, its file checksum `total` becomes None.
    """
    replies = []
    if stored:
        with suppress(PeernodeError):
            replies = request_reports(node, "keep", TOPIC, data)
    return [refreshed("keep", report, replies) or report | {"total": None} for report in stored]


def ready_applications(reports: list[Report], keyspace: str) -> list[Report]:
    """Return the reports of the standbys that have a command, and a copy with which they could run it."""
    return [
        report
        for report in reports
        if report["keyspace"] == keyspace
        and report.get("has_command")
        and report["pages"]
        and report["total"] is not None
        if not (report.get("problems") or report.get("transfer"))
    ]


def head_of(node: Client, keyspace: str, reports: list[Report]) -> FileHead | None:
    """Return the cluster's current version of a file, or None if it is unknown.

    In a keyspace of `--send-only`, which has no voters, it counts as known only while the sender is running, and
    this node is neither cut off nor a leaf that is out of sync.
    """
    with suppress(PeernodeError):
        store = open_page_store(node, keyspace)
        if not isinstance(store, SentStore):
            return store.head(quorum=True)
        is_sent = any(report["keyspace"] == keyspace and report["role"] == SENDS for report in reports)
        if is_sent and not (store.is_cut_off() or leaf_doubts(node)):
            return store.head()
    return None


def status_of(report: Report, head: FileHead | None, all_reports: list[Report], now_ms: int) -> Report:
    """Return one file's status. The age of a standby that lags is that of the last commit which it has applied."""
    writers = [
        writer
        for writer in all_reports
        if writer["keyspace"] == report["keyspace"] and writer["role"] in WRITER_ROLES
    ]
    totals = {keeper["total"] for keeper in (report, *writers)}
    is_equal = head is not None and head.is_whole and totals == {head.total}
    age_ms = max(0, now_ms - report["at_ms"]) if report["at_ms"] else None
    return {
        "file": report["place"],
        **{name: report[name] for name in ("node", "keyspace", "role", "pages")},
        "age_ms": 0 if is_equal or report["role"] in WRITER_ROLES else age_ms,
        "equal": is_equal,
        "checked": head is not None and None not in totals,
        "current": report.get("current") is True if report.get("collects") else None,
        "problems": report.get("problems", []),
        **progress_of(report, head, writers),
    }


def progress_of(report: Report, head: FileHead | None, writers: list[Report]) -> Report:
    """Return the progress fields of a status. A standby that has no copy yet has the whole file remaining."""
    if transfer := report.get("transfer"):
        return {name: transfer[name] for name in Transfer._fields}
    size = head.page_bytes * max([head.pages, *(writer["pages"] for writer in writers)]) if head else 0
    remaining = 0 if report["pages"] else size
    return {"activity": "waiting" if remaining else None, "bytes_done": 0, "bytes_remaining": remaining}
