"""Decodes the status reports of bridges, and decides from them whether directories are equal.

Any client can write to the keyspace `bridges` and reply on the bridges' topics, so each value is checked against the
shape of its kind before it is used. Unknown fields are kept, because a newer bridge may have written them. Both the
commands and the dashboard use this module, so it does no I/O and depends on neither.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any
from zlib import crc32

from .limits import REPORT_DEPTH_MAX, REPORT_VALUES_MAX

Report = dict[str, Any]
Shape = Callable[[object], bool]

REPORTS_KEYSPACE = "bridges"
COMMANDS = {"files": "files", "keep": "sql keep", "sync": "sql sync"}
"""The command of each kind of bridge."""
KEEP_TOPIC = "bridges.keep.status"
"""The topic on which the bridges of `sql keep` tell the current version of their files."""
SENDS, RECEIVES = "sends", "receives"
FAILOVER = "failover"
"""The role in `bridge.state` of a `sql keep` that is the writer or a standby."""
WRITER_ROLES = ("writes", SENDS)
"""The roles of the `sql keep` whose file has the current version. The other roles are `copy` and `receives`."""
REPORT_KEY = re.compile(rb"(files|keep|sync)/.+/[0-9a-f]{16}")
"""The key under which a bridge stores its report: its kind, its node and its id."""
OUT_OF_SYNC_FIELDS = ("pending", "scanning", "paused", "left_out_count", "local_change_count", "problems")
"""The fields of a report that show that its directory may differ from the versions that its bridge has recorded."""
SUBTOTALS_MAX, SUBTOTAL_NAMES_BYTES_MAX = 4096, 128 << 10
"""The most subdirectories, and bytes of their names, in one status request to `peernode files`.

The reply must fit in an event. The shortest names go first.
"""
NO_RESPONSE_MESSAGE = (
    "`peernode files` does not respond: check whether the process is suspended, or its disk hangs"
)
NO_MAJORITY_MESSAGE = "most members are unreachable, and their files may differ: see peernode members"


def _text(value: object) -> bool:
    return isinstance(value, str)


def _name(value: object) -> bool:
    """Whether the value can be sent to the daemon. Other text, such as a path, may have lone surrogates."""
    return isinstance(value, str) and not re.search("[\ud800-\udfff]", value)


def _flag(value: object) -> bool:
    return isinstance(value, bool)


def _integer(value: object) -> bool:
    return type(value) is int


def _count(value: object) -> bool:
    return type(value) is int and 0 <= value < 1 << 63


def _nullable(shape: Shape) -> Shape:
    return lambda value: value is None or shape(value)


def _list(shape: Shape) -> Shape:
    return lambda value: isinstance(value, list) and all(map(shape, value))


def _mapping(shape: Shape) -> Shape:
    return lambda value: isinstance(value, dict) and all(map(shape, value.values()))


def _object(required: Mapping[str, Shape], **optional: Shape) -> Shape:
    shapes = {**required, **optional}
    return lambda value: (
        isinstance(value, dict)
        and required.keys() <= value.keys()
        and all(shape(value[name]) for name, shape in shapes.items() if name in value)
    )


_IDENTITY = {"node": _name, "place": _text, "keyspace": _name}
_PROGRESS = {"bytes_done": _count, "bytes_remaining": _count}
_KEPT_VERSION = {"pages": _count, "total": _nullable(_integer), "at_ms": _nullable(_count)}
_TRANSFER = _nullable(_object({"activity": _text, **_PROGRESS}))
_COLLECTED_COPY = _object(
    _KEPT_VERSION | {"keyspace": _name, "current": _flag, "has_file": _flag, "problems": _list(_text)},
    transfer=_TRANSFER,
    position=_nullable(_list(_integer)),
)
REPORT_SHAPES = {
    "files": _object(
        _IDENTITY
        | dict.fromkeys(("files", "pending", "conflict_count", "left_out_count"), _count)
        | {"total": _integer, "paused": _nullable(_text), "conflicts": _list(_text)}
        | {"left_out": _list(_object({"path": _text, "why": _text}))},
        **_PROGRESS,
        problems=_list(_text),
        max_file_size=_integer,
        changed_ms=_integer,
        scanning=_flag,
        saved_in=_nullable(_text),
        databases=_list(_text),
        databases_in_use=_list(_text),
        receive_only=_flag,
        subdirectory=_text,
        subtotals=_mapping(_integer),
        watch_error=_text,
        local_change_count=_count,
        local_changes=_list(_text),
        recent=_list(_object({"path": _text, "change": _text, "node": _text, "at_ms": _integer})),
    ),
    "keep": _object(
        _IDENTITY | _KEPT_VERSION | {"role": _text},
        problems=_list(_text),
        transfer=_TRANSFER,
        copies=_list(_COLLECTED_COPY),
        position=_nullable(_list(_integer)),
        troubled=_mapping(_text),
        troubled_count=_count,
    ),
    "sync": _object(
        _IDENTITY
        | dict.fromkeys(("pending", "conflicts", "held"), _count)
        | {"tables": _list(_text), "paused": _list(_text)},
        problems=_list(_text),
        token=_nullable(_name),
    ),
}
"""The shape of each kind of report."""
REPLY_SHAPES = {
    "files": _object({"node": _name, "place": _text, "total": _integer, "pending": _count}),
    "keep": _object({"place": _text, "total": _nullable(_integer), "role": _text}),
}
"""What a reply to a status request must have to count as a confirmation."""


def decode_report(key: bytes, value: bytes | None) -> Report | None:
    """Decode an entry of the keyspace `bridges`. Return None unless it is a report of the node that its key names."""
    kind = key.partition(b"/")[0].decode(errors="replace")
    report = _decode(value, REPORT_SHAPES[kind]) if kind in REPORT_SHAPES else None
    return report if report and key.startswith(f"{kind}/{report['node']}/".encode()) else None


def unreadable_report_doubt(key: bytes) -> str:
    """Return why an entry that is no report prevents a claim of equality, or "" if no bridge would use its key."""
    if not REPORT_KEY.fullmatch(key):
        return ""
    return (
        f"the report {key.decode(errors='backslashreplace')} in the keyspace bridges cannot be read, "
        "so the state of its bridge is unknown; delete that key"
    )


def decode_replies(kind: str, replies: Iterable[tuple[str, bytes | None]]) -> list[Report]:
    """Decode the (origin, data) of the replies to a status request, and drop those that no bridge would send."""
    decoded = ((origin, _decode(data, REPLY_SHAPES[kind])) for origin, data in replies)
    return [{"node": origin} | reply for origin, reply in decoded if reply]


def refreshed(kind: str, report: Report, replies: list[Report]) -> Report | None:
    """Return a report with the current values from its bridge's reply, or None if there is no valid one."""
    own = (reply for reply in replies if _bridge_of(reply) == _bridge_of(report))
    updated = (report | answer | {"keyspace": report["keyspace"]} for answer in own)
    return next(filter(REPORT_SHAPES[kind], updated), None)


def keeps(report: Report, keyspace: str) -> bool:
    """Return whether the `sql keep` process that sent `report` replicates `keyspace`.

    The process may name the keyspace itself, or a pattern such as `till/*`.
    """
    own: str = report["keyspace"]
    return keyspace.startswith(own[:-1]) if report.get("collects") else keyspace == own


def copy_problem(report: Report, keyspace: str) -> str:
    """Return the problem that a `sql keep` status report lists for its copy of `keyspace`, or "".

    Lasting replication lag counts as a problem. If a process with many copies has more problems than its report can
    list, every unlisted copy may be affected, and gets a message that says so.
    """
    if not report.get("collects"):
        return str(next(iter(report.get("problems", ())), ""))
    troubled: dict[str, str] = report.get("troubled", {})
    is_cut: bool = report.get("troubled_count", 0) > len(troubled)
    return troubled.get(keyspace, "too many copies have problems; see `peernode sql status`" * is_cut)


def topic_of(keyspace: str) -> str:
    """Return the topic on which the `files` bridges of a keyspace confirm their reports."""
    return f"bridges.files.{crc32(keyspace.encode()):08x}"


def reports_agree(group: list[Report]) -> bool:
    """Return whether the status reports of one keyspace's `peernode files` show equal, fully synced directories.

    A copy of a subdirectory is compared with the other copies of it, and with the checksum that each whole directory
    reports for that subdirectory (`subtotals`).
    """
    wholes = [report for report in group if "subdirectory" not in report]
    totals = {(report.get("subdirectory"), report["total"]) for report in group}
    names = {name for name, _ in totals}
    totals |= {(name, whole.get("subtotals", {}).get(name)) for whole in wholes for name in names - {None}}
    return 0 < len(totals) == len(names) and not any(
        report.get(name) for report in group for name in OUT_OF_SYNC_FIELDS
    )


def equals_subtotal(bridge: Mapping[str, Any], current: list[Report]) -> bool | None:
    """Return whether a leaf's copy of a subdirectory equals the members', or None if that is unknown."""
    totals = {report.get("subtotals", {}).get(bridge["subdirectory"]) for report in current}
    return bridge["subtotal"] == str(totals.pop()) if len(totals) == 1 and None not in totals else None


def subtotals_request(subdirectories: Iterable[str]) -> bytes:
    """Encode a request that asks `peernode files` for its status and for the checksums of subdirectories.

    The names that do not fit into one request are left out.
    """
    names = sorted(
        {
            subdirectory.encode()
            for subdirectory in subdirectories
            if _name(subdirectory) and subdirectory and "\0" not in subdirectory
        },
        key=len,
    )[:SUBTOTALS_MAX]
    sizes = accumulate(len(json.dumps(name.decode())) for name in names)
    return b"\0".join(
        name for name, size in zip(names, sizes, strict=True) if size <= SUBTOTAL_NAMES_BYTES_MAX
    )


def confirm_directories(group: list[Report], replies: list[Report]) -> tuple[list[Report], list[str]]:
    """Update the `files` reports of one keyspace from the replies. Return them, and a doubt for each unlisted bridge.

    The report of a bridge that did not reply gets `no_response`.
    """
    current = [_confirmed(report, replies) for report in group]
    return current, [
        f"{place} on {node} is not compared, because its report has not arrived: see peernode health"
        for node, place in sorted({*map(_bridge_of, replies)} - {*map(_bridge_of, group)})
    ]


def _confirmed(report: Report, replies: list[Report]) -> Report:
    if (current := refreshed("files", report, replies)) is None:
        return report | {"problems": [NO_RESPONSE_MESSAGE], "no_response": True}
    # A reply lacks the problems of the main loop, such as a switched link.
    return current | {"problems": report["problems"]} if report.get("problems") else current


def _bridge_of(report: Report) -> tuple[str, str]:
    return str(report["node"]), report["place"]


def _decode(data: bytes | None, shape: Shape) -> Report | None:
    try:
        value: Report = json.loads(data or b"")
    except ValueError, RecursionError:
        return None
    return value if _is_bounded(value) and shape(value) else None


def _is_bounded(document: object) -> bool:
    """Whether a decoded document is small and flat enough to be printed as JSON again, and has no NaN or infinity."""
    level, remaining = [document], REPORT_VALUES_MAX
    for _ in range(REPORT_DEPTH_MAX):
        remaining -= len(level)
        if remaining < 0 or not all(math.isfinite(value) for value in level if isinstance(value, float)):
            return False
        containers = (
            value.values() if isinstance(value, dict) else value
            for value in level
            if isinstance(value, dict | list)
        )
        level = [child for container in containers for child in container]
    return not level
