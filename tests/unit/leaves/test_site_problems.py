"""Which site a problem counts for, and which of two boxes has replaced the other."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from peernode.bridge_reports import RECEIVES, SENDS
from peernode.features.blobs import health
from peernode.features.blobs.types import BlobProgress
from peernode.features.leaves import summary as summaries
from peernode.features.leaves.listing import _blank_view, _bridge_view
from peernode.features.leaves.site_problems import Site, _senders, mark_replaced, site_troubles
from peernode.features.leaves.summary import BridgeSummary, Summary
from peernode.protocol.features.leaves.link import KnownLeaf
from peernode.protocol.types import NodeId

OLD, NEW = NodeId(b"old"), NodeId(b"new")


def box(client: NodeId, state: Any = "idle", *, is_connected: bool = True) -> Site:
    leaf = KnownLeaf(client, "shop", NodeId(b"hub"), is_connected, 5000, 0, is_connected, False, b"")
    summary = Summary(
        "shop", "0.6.0", True, {}, [], [BridgeSummary("sql keep", "till.db", "till/shop", state)]
    )
    return Site(leaf, summary, _blank_view("shop"))


@pytest.mark.parametrize(
    ("present", "state", "is_replaced"),
    [
        (NEW, "idle", True),
        (NEW, "stuck", True),
        (OLD, "idle", True),
        (OLD, "stuck", False),
        (OLD, "busy", False),
    ],
)
def test_a_former_box_replaces_its_successor_only_if_it_sends(
    present: NodeId, state: str, is_replaced: bool
) -> None:
    """Otherwise its return would hide the outage of the box that has the shop's sales."""
    rows = {
        it: SimpleNamespace(credential=SimpleNamespace(id=it), author=SimpleNamespace(at_ms=at_ms))
        for it, at_ms in ((OLD, 1000), (NEW, 2000))
    }
    api: Any = SimpleNamespace(
        node=SimpleNamespace(users=SimpleNamespace(effective_additions=lambda _: rows))
    )
    absent = box(OLD if present == NEW else NEW, is_connected=False)
    mark_replaced(api, [box(present, state), absent])
    assert absent.view["replaced"] == is_replaced


def test_the_trouble_of_a_member_is_no_problem_of_its_leaves() -> None:
    """The death of one of two hubs would otherwise cause a message for each shop."""
    site = Site(box(NEW).leaf, Summary("shop", "0.5.0", False, {}, [], []), _blank_view("shop"))
    api: Any = None
    problems = ["this leaf may miss changes, because its member hub reaches no other member"]
    site.view.update({"connected": True, "current": True, "healthy": False, "problems": problems})
    assert list(site_troubles(api, site, ())) == []
    problems.append("the disk is full")
    assert [it.text for it in site_troubles(api, site, ())] == ["the disk is full"]


DOWNLOAD = {"pending": 1, "bytes_remaining": 9}
TRANSFERS: dict[str, tuple[str, dict[str, Any], str, list[str]]] = {
    "a large file": ("files", DOWNLOAD, "", []),
    "a large file in a subdirectory": ("files", DOWNLOAD | {"subdirectory": "shop"}, "", []),
    "a database": ("keep", {"transfer": {"activity": "receiving"}}, "", []),
    "no transfer": ("files", {"pending": 1}, "", ["files here: busy"]),
    "a stalled transfer": ("files", DOWNLOAD | {"problems": ["stalled"]}, "", ["files here: stuck"]),
    "a failed fetch": ("files", DOWNLOAD, "gone", ["this node cannot fetch"]),
}


@pytest.mark.parametrize("name", TRANSFERS)
def test_a_large_file_is_no_problem_while_it_advances(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """The leaf's daemon is fetching the content, and its bridge waits for that."""
    kind, fields, error, expected = TRANSFERS[name]
    report = {"place": "here", "keyspace": "shared", "total": 1, **fields}
    blobs = SimpleNamespace(progress=lambda: BlobProgress(1, 1, 1, 9, error))
    commands = SimpleNamespace(running={}, directories=[], failing=lambda **_: [], stopped=list)
    monkeypatch.setattr(health, "blob_service", lambda _: blobs)
    monkeypatch.setattr(summaries, "bridge_reports", lambda _: [(kind, report)])
    monkeypatch.setattr(summaries, "EXPECTED_BRIDGES", SimpleNamespace(get=lambda _: commands))
    api: Any = MagicMock()
    summary = summaries.summarize(api, list(health.check_health(api)))
    site = Site(box(NEW).leaf, summary, _blank_view("shop"))
    site.view.update({"connected": True, "current": True, "healthy": summary.is_healthy})
    site.view.update({"problems": summary.problems, "bridges": [_bridge_view(summary.bridges[0], {})]})
    assert [trouble.text[:22] for trouble in site_troubles(api, site, ())] == expected


@pytest.mark.parametrize("role", [SENDS, RECEIVES])
def test_a_sender_remains_one_during_a_transfer(role: str) -> None:
    """Otherwise the server reports that its copy has no sender."""
    report = {"place": "here", "keyspace": "till", "total": 1, "role": role, "transfer": {"activity": "any"}}
    bridges = [summaries._bridge_summary("keep", report, set())]
    site = Site(box(NEW).leaf, Summary("shop", "1", True, {}, [], bridges), _blank_view("shop"))
    assert bool(_senders(site)) == (role == SENDS)
