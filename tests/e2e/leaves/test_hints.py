"""The remedy that a leaf or a bridge names for a missing grant or keyspace is one that helps."""

from __future__ import annotations

from pathlib import Path

import pytest

from peernode.client import NotAllowed

from ...waiting import wait_until
from ..harness.leaves import invite_leaf, start_leaf
from .test_bridges import Fleet, database, fleet, query

__all__ = ["fleet"]


@pytest.mark.rotating
def test_a_bridge_names_the_grant_that_it_needs(fleet: Fleet, tmp_path: Path) -> None:
    """That is the whole keyspace, except for `sql sync`, which needs its tables and their horizons."""
    fleet.leaf(
        "shop",
        "read docs",
        "write part a/",
        "write till a/",
        'write rows ["item",',
        rows="manual",
        docs="manual",
        part="manual",
        till="lww",
    )
    query(database(tmp_path / "b.db"), "INSERT INTO item VALUES ('tea', 3)")
    for words, grant in (
        (("files", tmp_path / "copy", "--receive-only", "-k", "part"), "read --keyspace part"),
        (("files", tmp_path / "both", "-k", "part"), "write --keyspace part"),
        (("sql", "keep", tmp_path / "copy.db", "--receive-only", "-k", "till"), "read --keyspace till"),
        (
            ("sql", "sync", database(tmp_path / "a.db"), "--table", "item", "-k", "part"),
            """read --keyspace part --prefix '["item",'""",
        ),
        (
            ("sql", "sync", tmp_path / "b.db", "--table", "item", "-k", "rows"),
            "read --keyspace rows --prefix /forgotten",
        ),
    ):
        fleet.start("shop", *words).wait_for_output(f"peernode user grant shop {grant}\n")
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/new").write_text("1")
    writer = fleet.start("shop", "files", tmp_path / "docs", "-k", "docs")
    writer.wait_for_output("peernode user grant shop write --keyspace docs\n")


def test_no_grant_is_suggested_for_a_sharded_keyspace(fleet: Fleet) -> None:
    """A keyspace whose name only begins like the sharded one still gets its hint."""
    with fleet.hub.connect() as owner:
        owner.create_keyspace("big", shards=2, replicas=1)
        owner.create_keyspace("wide", shards=2, replicas=1)
    leaf = fleet.daemons("shop")
    start_leaf(leaf, "--ticket", invite_leaf(fleet.hub, "shop", "read big", "write wide a/"))
    with leaf.connect() as site:
        wait_until(lambda: "has no effect" in str(site.health()["reasons"]))
        for name in ("big", "wide"):
            with pytest.raises(NotAllowed, match="without shards or voters") as refusal:
                site.put("key", "1", keyspace=name)
            assert "user grant" not in refusal.value.hint
        with pytest.raises(NotAllowed) as refusal:
            site.get("a/key", keyspace="bi")
        assert refusal.value.hint == "peernode user grant shop read --keyspace bi --prefix a/"


@pytest.mark.rotating
def test_a_receiver_names_the_command_that_creates_its_keyspace(fleet: Fleet, tmp_path: Path) -> None:
    """A sender on a leaf cannot create it."""
    copy = fleet.start("hub", "sql", "keep", tmp_path / "copy.db", "--receive-only", "-k", "till")
    directory = fleet.start("hub", "files", tmp_path / "copy", "--receive-only", "-k", "docs")
    copy.wait_for_output("peernode keyspace create till --policy lww")
    directory.wait_for_output("peernode keyspace create docs --policy manual")
