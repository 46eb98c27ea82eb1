"""A leaf's subdirectory has the protection and the comparisons that a whole directory has."""

import json
import shutil
from pathlib import Path

import pytest

from ...soak.store_growth import tombstone_gc_prefix
from ..bridges.files import contents
from ..bridges.running import BridgeProcess
from ..harness.leaves import start_leaf, ungrant, values_of
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from .fleets import Fleet, fleet
from .subdirectory_copies import UNPACED, equality, receive, write

__all__ = ["fleet"]
RARE_SCANS = "import peernode.bridges.files.mirror as mirror; mirror.FALLBACK_SCAN_INTERVAL_S = 1000"
NO_INOTIFY = """
import errno, inotify_simple
def fail(*_):
    raise OSError(errno.ENOSPC, "no watches")
inotify_simple.INotify.add_watch = fail
"""


def skipped(fleet: Fleet) -> list[str]:
    rows = json.loads(fleet.command("hub", "files", "status", "--json").stdout)
    return [it["path"] for row in rows for it in row["left_out"]]


def test_an_emptied_subdirectory_is_paused(fleet: Fleet, tmp_path: Path) -> None:
    """Other paths go on meanwhile. A new file brings the others back, and the end of the grant deletes them."""
    fleet.leaf("shop1", "read private shop1/", private="manual")
    files = {"shop1/a": b"1", "shop1/deep/b": b"2", "other/a": b"3", "other/b": b"4", ".keep": b""}
    server, shop = write(tmp_path / "server", files), tmp_path / "shop"
    own, bridge = server / "shop1", fleet.start("hub", "files", server, "-k", "private")
    receive(fleet, "shop1", shop, "shop1")
    fleet.wait_for(lambda: contents(shop) == contents(own))
    before = contents(shop)

    for name in ("shop1/a", "shop1/deep/b", "other/a", "other/b"):
        (server / name).unlink()
    bridge.wait_for_output("shop1 is suddenly empty")
    fleet.wait_for(lambda: "other/a" in fleet.command("hub", "files", "history", server).stdout)
    assert (skipped(fleet), contents(shop)) == (["shop1"], before)
    bridge.stop()
    write(own, {"c": b"5"})
    bridge.start()
    fleet.wait_for(lambda: contents(shop) == contents(own) and len(contents(own)) == len(before) + 1)

    shutil.rmtree(own / "deep")
    (own / "a").unlink()
    fleet.wait_for(lambda: list(contents(shop)) == ["c"])
    own.rename(tmp_path / "moved")
    bridge.wait_for_output("shop1 is suddenly missing")
    assert list(contents(shop)) == ["c"]
    fleet.bridges.pop().stop()
    ungrant(fleet.hub, "shop1", "read private shop1/")
    fleet.wait_for(lambda: not skipped(fleet))
    fleet.wait_for(lambda: "shop1/c" in fleet.command("hub", "files", "history", server).stdout)
    assert not own.exists()


@pytest.mark.long
def test_the_forgotten_delete_of_a_subdirectory_reaches_its_leaf(fleet: Fleet, tmp_path: Path) -> None:
    """The leaf is away while the last file, and then the subdirectory, are deleted and forgotten."""
    fleet.hub.terminate()
    fleet.hub.start(prefix=tombstone_gc_prefix(0, 1.0))
    leaf = fleet.leaf("shop1", "read private shop1/", private="manual")
    server, shop = write(tmp_path / "server", {"shop1/gone": b"1", "kept": b"2"}), tmp_path / "shop"
    fleet.start("hub", "files", server, "-k", "private")
    receive(fleet, "shop1", shop, "shop1")
    fleet.wait_for(lambda: list(contents(shop)) == ["gone"])
    fleet.bridges.pop().stop()
    leaf.terminate()
    (server / "shop1/gone").unlink()
    fleet.wait_for(lambda: "shop1/gone" not in values_of(fleet.hub, "private"))
    (server / "shop1").rmdir()
    fleet.wait_for(lambda: "shop1" not in values_of(fleet.hub, "private"))
    start_leaf(leaf)
    receive(fleet, "shop1", shop, "shop1")
    fleet.wait_for(lambda: not contents(shop))


def test_equal_is_current_and_on_the_dashboard(fleet: Fleet, tmp_path: Path) -> None:
    """The server's bridge has no inotify, and one of the leaf's subdirectories lies behind a link."""
    fleet.hub.terminate()
    web = HttpClient(fleet.hub).start()
    leaf = fleet.leaf("shop1", "read private a/", "read private link/b/", prefix=UNPACED, private="manual")
    server = write(tmp_path / "server", {"a/file": b"1", "real/b/file": b"2"})
    (server / "link").symlink_to("real")
    prefix = ("env", f"PEERNODE_HOME={fleet.daemons.home}", *patched(RARE_SCANS + NO_INOTIFY))
    fleet.bridges.append(
        BridgeProcess(tmp_path / "log", "hub", ["files", str(server), "-k", "private"], prefix=prefix)
    )
    receive(fleet, "shop1", tmp_path / "a", "a")
    receive(fleet, "shop1", tmp_path / "b", "link/b")

    def shown(field: str) -> list[object]:
        return [it[field] for it in web.get("/v1/overview/leaves").json["items"][0]["bridges"]]

    fleet.wait_for(lambda: shown("state") == ["idle"] * 2 and equality(fleet)["shop1"][0])
    assert True not in equality(fleet)["shop1"][1:]
    fleet.wait_for(lambda: shown("equal") == [True, None])
    leaf.kill()
    write(server, {"a/file": b"changed"})
    assert True not in equality(fleet)["shop1"]
    fleet.wait_for(lambda: shown("equal") == [False, None])
