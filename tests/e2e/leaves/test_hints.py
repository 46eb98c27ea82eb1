"""The remedy that a leaf or a bridge names for a missing grant or keyspace is one that helps."""

from pathlib import Path

import pytest

from peernode.client import NotAllowed

from ...waiting import wait_until
from ..harness.leaves import invite_leaf, start_leaf
from .fleets import Fleet, database, fleet, query

__all__ = ["fleet"]


@pytest.mark.long
def test_sql_sync_names_the_grant_that_it_needs(fleet: Fleet, tmp_path: Path) -> None:
    """`sql sync` needs its tables and their horizons."""
    fleet.leaf(
        "shop",
        "write part a/",
        'write rows ["item",',
        rows="manual",
        part="manual",
    )
    query(database(tmp_path / "b.db"), "INSERT INTO item VALUES ('tea', 3)")
    for words, grant in (
        (
            ("sql", "sync", database(tmp_path / "a.db"), "--table", "item", "-k", "part"),
            """read --keyspace part --prefix '["item",'""",
        ),
        (
            ("sql", "sync", tmp_path / "b.db", "--table", "item", "-k", "rows"),
            "read --keyspace rows --prefix /forgotten",
        ),
    ):
        fleet.start("shop", *words).wait_for_output(f"peernode user grant shop {grant}")


def test_no_hint_widens_what_a_site_was_limited_to(fleet: Fleet, tmp_path: Path) -> None:
    """A shop forgets --receive-only or --subdirectory. The grant would let it set all prices, or read all secrets."""
    leaf = fleet.leaf("shop", "read shared", "read private shop/", shared="manual", private="manual")
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/prices").write_text("1")
    writer = fleet.start("shop", "files", tmp_path / "shared", "-k", "shared")
    for options in (), ("--receive-only",):
        refusal = fleet.command("shop", "files", tmp_path / "private", "-k", "private", *options)
        assert (refusal.returncode, "user grant" in refusal.stderr) == (7, False)
        assert "--subdirectory" in refusal.stderr
    writer.wait_for_output("is skipped")
    assert "--receive-only" in writer.output and "user grant" not in writer.output
    with leaf.connect() as site:
        for keyspace, key, hint in (
            (
                "shared",
                "a/b",
                "this site may only read these keys, which other sites may share; change them on a member",
            ),
            ("other", "a/b", "--prefix a/  # only if no other site uses these keys"),
            ("other", "shop/b", "peernode user grant shop write --keyspace other --prefix shop/"),
        ):
            with pytest.raises(NotAllowed) as refused:
                site.put(key, "1", keyspace=keyspace)
            assert refused.value.hint.endswith(hint)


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
        assert refusal.value.hint.startswith("peernode user grant shop read --keyspace bi --prefix a/  #")


@pytest.mark.long
def test_a_receiver_names_the_command_that_creates_its_keyspace(fleet: Fleet, tmp_path: Path) -> None:
    """A sender on a leaf cannot create it."""
    copy = fleet.start("hub", "sql", "keep", tmp_path / "copy.db", "--receive-only", "-k", "till")
    directory = fleet.start("hub", "files", tmp_path / "copy", "--receive-only", "-k", "docs")
    copy.wait_for_output("peernode keyspace create till --policy lww")
    directory.wait_for_output("peernode keyspace create docs --policy manual")
