"""Breaks a copy of release 1.0 in known ways, and checks that the release guard reports just those.

The edits are applied to released code, which never changes, so they stay valid when the current code is
reorganized.
"""

import shutil
from pathlib import Path

import pytest

from . import VERSION_1_0
from .compatibility import breaking_changes
from .log_events import log_events
from .ports import ports
from .released import released, released_code
from .snapshots import SNAPSHOTS
from .sources import source_files

pytestmark = pytest.mark.slow

ROUTES, METRICS = "http/routes.py", "http/metrics.py"

PORT_EDITS = {
    "HTTP routes > GET /livez: it is gone": (ROUTES, '"/livez"', '"/alive"'),
    "HTTP routes > DELETE /v1/kv/{key}: it is gone": (ROUTES, '("DELETE", "/v1/kv', '("POST", "/v1/kv'),
    "HTTP routes > GET /v1/events > parameters: pattern is gone": (ROUTES, '("pattern",)', "()"),
    "metrics > peernode_tombstones: it is gone": (METRICS, '"tombstones"', '"markers"'),
    "metrics > peernode_link_faults_total > labels: fault is gone": (
        METRICS,
        'faults, "fault"',
        'faults, "kind"',
    ),
    "metrics > peernode_events_total > type: was counter, is gauge": (
        METRICS,
        'counter("events",',
        'gauge("events_total",',
    ),
    "Redis commands > getdel: it is gone": ("commands/strings.py", 'Command("getdel"', 'Command("getrm"'),
    "Redis commands > client|id: it is gone": ("commands/connection.py", '"client|id"', '"client|number"'),
    "Redis commands > strlen: it is gone": ("commands/unsupported.py", '"lcs"', '"lcs strlen"'),
    "Redis commands > client|reply: 2 is gone": (
        "commands/connection.py",
        '"client|reply", 3',
        '"client|reply", 4',
    ),
}
"""Maps each expected report to the edit that causes it: (path suffix, old text, new text)."""

LOG_EDITS = {
    "node.rejoined: it is gone": ("detector/observer.py", '"node.rejoined"', '"node.back"'),
    "link.up: it is gone": ("runtime/peer_links.py", 'self.log.event("link.up"', 'print("link.up"'),
    "log.lost: it is gone": ("log.py", '"log.lost"', '"log.dropped"'),
    "lineage.new > always: why is gone": (
        "recovery/write_gate.py",
        '"lineage.new", why=reason',
        '"lineage.new", reason=reason',
    ),
}


@pytest.fixture
def copy(tmp_path, tmp_path_factory):
    return shutil.copytree(released_code(VERSION_1_0, tmp_path_factory), tmp_path / "code", symlinks=True)


def edit(code: Path, edits: dict[str, tuple[str, str, str]]) -> None:
    for file, old, new in edits.values():
        paths = [it for it in source_files(code / "peernode") if it.match(file) and old in it.read_text()]
        assert paths, f"no {file} contains {old}"
        for path in paths:
            path.write_text(path.read_text().replace(old, new))


def test_changed_routes_metrics_and_redis_commands_are_reported(copy, tmp_path):
    """The guard reports an item that was renamed, removed, refused, or given another type, label or arity."""
    edit(copy, PORT_EDITS)
    with released(str(copy)):
        assert set(PORT_EDITS) == set(breaking_changes(SNAPSHOTS[VERSION_1_0]["ports"], ports(tmp_path)))


def test_changed_log_events_are_reported_and_moved_modules_are_not(copy):
    """The guard reports a renamed or removed event, and a field that only one of two log calls has lost."""
    edit(copy, LOG_EDITS)
    (copy / "peernode" / "runtime").rename(copy / "peernode" / "moved")
    assert set(LOG_EDITS) == set(
        breaking_changes(SNAPSHOTS[VERSION_1_0]["log events"], log_events(copy / "peernode"))
    )
