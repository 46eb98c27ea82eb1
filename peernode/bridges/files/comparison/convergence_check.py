"""Determines whether the copies of a synchronized directory are equal, for `peernode files status`.

A stored report can be stale, for example if its bridge is suspended. When the reports agree, each bridge is
therefore sent a request for confirmation. It responds after examining all changes that it has been notified of.
"""

from __future__ import annotations

import json
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from zlib import crc32

from ....client import Client, PeernodeError
from ....client.answers import Event
from ....limits import REPORTED_NAMES_MAX
from ...main_loop import Bridge, read_reports
from ...replica_freshness import reaches_majority
from ..ignore.rules import IGNORE_FILE
from ..path_versions import display_path

OUT_OF_SYNC_FIELDS = ("pending", "scanning", "paused", "left_out_count", "problems")
"""The fields of a report that show that its directory may differ from the versions that its bridge has recorded."""
PROGRESS_FIELDS = ("bytes_done", "bytes_remaining")
INTERNAL_FIELDS = ("place", "total", "scanning", "responds", "max_file_size")
RESPONSE_TIMEOUT_S = 3.0
REQUESTS_MAX = 64
NO_RESPONSE_MESSAGE = (
    "`peernode files` does not respond: check whether the process is suspended, or its disk hangs"
)
NO_MAJORITY_MESSAGE = "most members are unreachable, and their files may differ: see peernode members"

Report = dict[str, Any]


def directory_statuses(node: Client, keyspace: str | None) -> list[Report]:
    """Return the status of each directory that has a running bridge, optionally in one keyspace only."""
    groups: dict[str, list[Report]] = {}
    for report in read_reports(node, "files"):
        if keyspace in (None, report["keyspace"]):
            groups.setdefault(report["keyspace"], []).append(report)
    directories, has_majority = [], reaches_majority(node)
    for name, group in groups.items():
        is_equal = has_majority and reports_agree(group) and reports_agree(refresh_reports(node, name, group))
        for report in group:
            if not has_majority:
                report["problems"] = [*report.get("problems", ()), NO_MAJORITY_MESSAGE]
            fields = {name: value for name, value in report.items() if name not in INTERNAL_FIELDS}
            fields |= {name: fields.get(name, 0) for name in PROGRESS_FIELDS}
            directories.append(
                {"folder": report["place"], "saved_in": None, "problems": [], **fields, "equal": is_equal}
            )
    return directories


def reports_agree(group: list[Report]) -> bool:
    return len({it["total"] for it in group}) == 1 and not any(
        it.get(name) for it in group for name in OUT_OF_SYNC_FIELDS
    )


def refresh_reports(node: Client, keyspace: str, group: list[Report]) -> list[Report]:
    """Request the current status from each bridge in `group`, and return the updated reports.

    Bridges of version 0.2 do not respond, so their reports are left unchanged.
    """
    silent = {(it["node"], it["place"]): it for it in group if it.get("responds")}
    timeout_s, node.timeout_s = node.timeout_s, min(node.timeout_s, RESPONSE_TIMEOUT_S)
    try:
        replies = node.request(topic_of(keyspace), want=len(silent)) if silent else []
    except PeernodeError as error:
        if error.code not in ("timeout", "not_found"):
            raise
        replies = []
    finally:
        node.timeout_s = timeout_s
    for reply in replies:
        with suppress(ValueError, KeyError, TypeError):  # any program may respond
            fields = json.loads(reply.data or b"")
            silent.pop((fields["node"], fields["place"])).update(fields)
    for report in silent.values():
        report["problems"] = [NO_RESPONSE_MESSAGE]
    return group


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


def topic_of(keyspace: str) -> str:
    return f"bridges.files.{crc32(keyspace.encode()):08x}"


class FilesStatusResponder:
    """Serves `files status` requests in a bridge. A thread receives them, and the main loop responds."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge, self._requests = bridge, deque[Event](maxlen=REQUESTS_MAX)
        self._events = bridge.node.subscribe(topic_of(bridge.keyspace), answers=True)
        threading.Thread(target=self._listen, daemon=True).start()

    @contextmanager
    def responding(self, report: Callable[[], Report]) -> Iterator[None]:
        """After the block, respond to the requests that had arrived before it."""
        requests = [self._requests.popleft() for _ in range(len(self._requests))]
        yield
        if requests:
            fields = {
                name: value
                for name, value in report().items()
                if name in ("total", *OUT_OF_SYNC_FIELDS, *PROGRESS_FIELDS)
            }
            data = json.dumps(fields | {"node": self._bridge.name, "place": self._bridge.location})
            for request in requests:
                with suppress(PeernodeError):  # the request has expired
                    self._events.reply(request, data)

    def _listen(self) -> None:
        with suppress(PeernodeError):  # the status then reports that this bridge does not respond
            for request in self._events:
                self._requests.append(request)
                self._bridge.wake()
