"""Minimal and malformed reports of bridges."""

import json

EPHEMERAL = {"while": "connection"}
OLD_REPORTS = {
    "files": {"files": 1, "total": 7, "pending": 0, "paused": None, "conflict_count": 0, "conflicts": []}
    | {"left_out_count": 0, "left_out": []},
    "keep": {"role": "copy", "pages": 2, "total": 7, "at_ms": 1},
    "sync": {"tables": ["t"], "paused": [], "pending": 0, "conflicts": 0, "held": 0},
}
"""The fields that a report must have."""
NEWER_FIELDS = (
    "problems",
    "bytes_done",
    "bytes_remaining",
    "saved_in",
    "transfer",
    "token",
    "folder",
    "recent",
)
NEWER_FIELDS += ("local_changes", "local_change_count", "databases", "databases_in_use")
ODD_VALUES = (None, True, -1, 10**400, float("nan"), "", "\ud800\x1b[2J\n", [[]], [{}], {"a": 1})
NOT_REPORTS = (b"", b"\xff", b"[]", b"9" * 5000, b"[" * 100_000, b'{"a":' * 900 + b"1" + b"}" * 900)


def store(node, key, value):
    node.call("kv.put", key=key, value=value, keyspace="bridges", **EPHEMERAL)


def old_report(kind, keyspace):
    return {"node": "n1", "place": "/x", "keyspace": keyspace, **OLD_REPORTS[kind]}


def variants(report):
    """Yield the report with each field missing or odd, and values that are no reports at all."""
    for name in (*report, *NEWER_FIELDS):
        yield json.dumps({key: value for key, value in report.items() if key != name})
        yield from (json.dumps(report | {name: value}) for value in ODD_VALUES)
    yield from NOT_REPORTS
