"""What builds up over a leaf's life, with limits so low that a few starts reach them."""

from pathlib import Path

import pytest

from peernode.client import PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.leaves import add_leaf, start_leaf
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from .fleets import TABLES, Fleet, database, files_in, fleet, query

__all__ = ["fleet"]


IMPORTS = "from peernode.protocol.features.leaves.member import intake, version_intake\n"
FEW_VERSIONS = patched(
    f"{IMPORTS}version_intake.VERSION_NAMES_MAX = 3\nversion_intake.SUPERSEDED_ROWS_KEPT = 1"
)
NO_OWN_ROWS = patched(
    "from peernode.protocol.kv.conflicts.resolution import SiblingWrites\n"
    "SiblingWrites._delete_obsolete_rows = lambda *_: None"
)
"""Makes a leaf keep the rows of its earlier starts, as it does once a member has erased their values."""
FEW_COUNTER_ROWS = patched(f"{IMPORTS}intake.COUNTER_ROWS_MAX = 2")


def test_a_file_and_a_row_sync_after_more_starts_than_a_key_has_versions(
    fleet: Fleet, tmp_path: Path
) -> None:
    """No bridge runs on the hub, because a member's write would delete the old rows too."""
    fleet.hub.terminate()
    fleet.hub.start(prefix=FEW_VERSIONS)
    leaf = fleet.leaf("shop", "write docs", "write db", docs="manual", db="manual")
    shop, till = tmp_path / "shop", database(tmp_path / "till.db")
    fleet.start("shop", "files", shop, "-k", "docs").wait_for_output("synchronizing")
    fleet.start("shop", "sql", "sync", till, *TABLES, "-k", "db")
    with fleet.hub.connect() as office:
        for day in range(5):
            text = f"day {day}"
            (shop / "notes").write_text(text)
            query(till, f"REPLACE INTO item VALUES ('tea', '{text}')")
            for name in ("docs", "db"):
                fleet.wait_for(
                    lambda name=name, text=text: any(
                        text.encode() in it.value for it in office.scan(keyspace=name)
                    )
                )
            leaf.terminate()
            await_in_sync(start_leaf(leaf, prefix=NO_OWN_ROWS))
    assert files_in(shop) == {"notes": b"day 4"}


@pytest.mark.long
def test_health_names_a_counter_that_is_half_full(daemons: Daemons) -> None:
    """It does so before an increment is refused, after a restart too, and until the counter is deleted."""
    hub = daemons("hub").start(prefix=FEW_COUNTER_ROWS)
    await_in_sync(leaf := add_leaf(daemons, hub, "shop", "write default"))
    with hub.connect() as owner, leaf.connect() as site:
        for node in (owner, site):
            node.call("kv.incr", key="visits")
        wait_until(lambda: owner.get("visits").value == b"2")
    hub.terminate()
    with hub.start().connect() as owner:
        report = daemons.command("health", "--node", "hub")
        assert "the counter 'visits' in the keyspace 'default' is at least half full" in report.stdout
        assert "one counter for each site" in report.stdout
        owner.call("kv.delete", key="visits")
        wait_until(lambda: owner.health()["healthy"])


@pytest.mark.long
def test_a_dropped_keyspace_can_be_created_again(daemons: Daemons) -> None:
    """The leaf refuses writes to it in the meantime."""
    hub = daemons("hub").start()
    with hub.connect() as owner:
        created = owner.call("keyspace.create", name="docs", policy="manual")
        await_in_sync(leaf := add_leaf(daemons, hub, "shop", "write docs"))
        assert (
            daemons.command("keyspace", "drop", "docs", "--id", created["id"], "--node", "hub").returncode
            == 0
        )
        with leaf.connect() as site:
            wait_until(lambda: "has no effect" in str(site.health()["reasons"]))
            with pytest.raises(PeernodeError):
                site.put("a", "1", keyspace="docs")
            owner.call("keyspace.create", name="docs", policy="manual")
            wait_until(lambda: site.health()["healthy"])
            site.put("a", "2", keyspace="docs")
        wait_until(lambda: owner.get("a", keyspace="docs"))
