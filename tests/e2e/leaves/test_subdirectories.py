"""Each leaf receives its own subdirectory of one directory that a member shares."""

import json
import shutil
import unicodedata
from pathlib import Path
from random import Random

import pytest

from ...soak.store_growth import tombstone_gc_prefix
from ..bridges.files import contents
from ..bridges.running import BridgeProcess
from ..harness.leaves import add_leaf, start_leaf, values_of
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from .blob_traffic import METERED, traffic
from .fleets import Fleet, fleet
from .subdirectory_copies import UNPACED, equality, receive, write

__all__ = ["fleet"]
NO_WATCHES = patched("""
import errno, os, inotify_simple
add_watch = inotify_simple.INotify.add_watch
def add_or_fail(self, path, mask):
    if path.endswith(b"/late/"):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return add_watch(self, path, mask)
inotify_simple.INotify.add_watch = add_or_fail
""")
LARGE = Random(0).randbytes(1_500_000)


def test_a_leaf_follows_its_subdirectory_with_one_grant(fleet: Fleet, tmp_path: Path) -> None:
    """All kinds of paths and changes arrive, and the commands for a directory work on the copy."""
    fleet.hub.terminate()
    web = HttpClient(fleet.hub).start()
    leaf = add_leaf(fleet.daemons, fleet.hub, "shop1", "read private shop1/", options=METERED, prefix=UNPACED)
    server = write(tmp_path / "server", {"shop17/moved": LARGE[::-1], "shop17/secret": b"2", "top": b"3"})
    own, shop, reloaded = server / "shop1", tmp_path / "shop", tmp_path / "reloaded"
    fleet.start("hub", "files", server, "-k", "private")
    receive(fleet, "shop1", shop, "./shop1/", "--", "touch", reloaded).wait_for_output(
        "nothing in shop1/ yet"
    )
    write(own, {"small": b"1", "deep/large": LARGE, "gone": b"old", ".peernodeignore": b"/local\n"})
    (own / "empty").mkdir(0o750)
    (own / "small").chmod(0o700)
    (own / "link").symlink_to("deep/large")
    fleet.wait_for(lambda: contents(shop) == contents(own) and reloaded.exists())

    before = traffic(web)
    write(own, {"deep/large": LARGE[:9] + b"edit" + LARGE[13:]})
    fleet.wait_for(lambda: contents(shop) == contents(own))
    assert 0 < traffic(web) - before < 100_000
    (own / "gone").rename(server / "shop17/gone")
    (server / "shop17/moved").rename(own / "moved")
    fleet.wait_for(lambda: contents(shop) == contents(own))
    write(shop, {"local": b"ignored"})
    (server / "shop17/outside").symlink_to("/")  # another shop's trouble
    fleet.wait_for(lambda: equality(fleet) == {"shop1": [True]})
    assert fleet.command("shop1", "files", "verify", shop).returncode == 0
    fleet.wait_for(lambda: json.loads(fleet.command("shop1", "files", "status", "--json").stdout)[0]["equal"])

    assert fleet.command("shop1", "files", "recover", shop, "gone").returncode == 0
    assert (shop / "gone").read_bytes() == b"old"
    write(shop, {"moved": LARGE})
    repair = json.loads(fleet.command("shop1", "files", "verify", shop, "--repair", "--json").stdout)
    assert (repair["repaired"], repair["differences"]) == (["gone", "moved"], [])

    fleet.wait_for(lambda: equality(fleet) == {"shop1": [True]})
    leaf.kill()
    write(own, {"small": b"missed"})
    fleet.wait_for(lambda: equality(fleet) == {"shop1": [False]})
    start_leaf(leaf)

    write(own, {"again": b"4"})
    for path in set(own.iterdir()) - {own / "again"}:
        path.rename(tmp_path / path.name)
    fleet.wait_for(lambda: sorted(contents(shop)) == [".peernodeignore", "again", "local"])
    (shop / ".peernodeignore").unlink()  # the shop agrees to uncover its file
    fleet.wait_for(lambda: sorted(contents(shop)) == ["again", "local"])


def test_a_forgotten_delete_needs_no_other_grant(fleet: Fleet, tmp_path: Path) -> None:
    """A leaf that has missed the delete sets the file aside. A removed directory leaves no key behind."""
    fleet.hub.terminate()
    fleet.hub.start(prefix=tombstone_gc_prefix(0, 1.0))
    leaf = fleet.leaf("shop1", "read private north/shop1/", private="manual")
    files = dict.fromkeys(("north/shop1/kept", "north/shop1/gone", "south/kept", "south/gone"), b"1")
    server, shop = write(tmp_path / "server", files), tmp_path / "shop"
    (server / "south").chmod(0o700)  # such a mode has a key too
    fleet.start("hub", "files", server, "-k", "private")
    receive(fleet, "shop1", shop, "north/shop1")
    fleet.wait_for(lambda: sorted(contents(shop)) == ["gone", "kept"])
    fleet.bridges.pop().stop()
    leaf.terminate()
    (server / "north/shop1/gone").unlink()
    (server / "south/gone").unlink()
    fleet.wait_for(lambda: not any(key.endswith("gone") for key in values_of(fleet.hub, "private")))
    assert "south//forgotten" in values_of(fleet.hub, "private")
    shutil.rmtree(server / "south")
    fleet.wait_for(lambda: not any(key.startswith("south") for key in values_of(fleet.hub, "private")))
    start_leaf(leaf)
    receive(fleet, "shop1", shop, "north/shop1")
    fleet.wait_for(lambda: list(contents(shop)) == ["kept"])
    assert [it.read_bytes() for it in fleet.daemons.home.glob(".files/*.saved/**/gone*")] == [b"1"]


@pytest.mark.long
def test_another_keyspace_or_subdirectory_loses_no_file(fleet: Fleet, tmp_path: Path) -> None:
    """A member's copy moves from its own keyspace to a subdirectory, to another one, and back."""
    cafe = unicodedata.normalize("NFD", "café")
    files = {"a/both": b"a", "a/large": LARGE, "a/only-a": b"1", f"{cafe}/both": b"b", f"{cafe}/only-b": b"2"}
    server, shop = write(tmp_path / "server", files), tmp_path / "shop"

    def statuses() -> list[tuple[bool, list[str]]]:
        rows = json.loads(fleet.command("hub", "files", "status", "--json").stdout)
        return [(it["equal"], it["local_changes"]) for it in rows]

    fleet.hub.terminate()
    web = HttpClient(fleet.hub).start()

    def versions() -> list[str | None]:
        return [
            it["version"]
            for it in web.get("/v1/overview/clients").json["bridges"]["items"]
            if it["keyspace"] == "private"
        ]

    fleet.start("hub", "files", server / "a", "-k", "private/a")
    fleet.start("hub", "files", shop, "-k", "private/a", "--receive-only")
    fleet.wait_for(lambda: contents(shop) == contents(server / "a"))
    inode = (shop / "large").stat().st_ino
    while fleet.bridges:
        fleet.bridges.pop().stop()
    fleet.start("hub", "files", server, "-k", "private")
    receive(fleet, "hub", shop, "/a")
    fleet.wait_for(lambda: statuses() == [(True, [])] * 2)
    fleet.wait_for(lambda: versions() == ["current"] * 2)
    for name, both, others in (("café", b"b", ["large", "only-a"]), ("a", b"a", ["only-b"])):
        fleet.bridges.pop().stop()
        receive(fleet, "hub", shop, name)
        fleet.wait_for(lambda others=others: statuses() == [(False, []), (False, others)])
        fleet.wait_for(lambda both=both: (shop / "both").read_bytes() == both and (shop / "only-b").exists())
    assert sorted(contents(shop)) == ["both", "large", "only-a", "only-b"]
    assert (shop / "large").stat().st_ino == inode
    history = json.loads(fleet.command("hub", "files", "history", shop, "--json").stdout)
    assert [it["path"] for it in history] == ["both", "both"]


@pytest.mark.long
def test_a_wrong_grant_is_named(fleet: Fleet, tmp_path: Path) -> None:
    """The grant is too narrow, or lacks its slash, of which `user grant` warns."""
    fleet.leaf("shop1", "read private shop1", "read private shop2/sub/", private="manual")
    fleet.start("hub", "files", write(tmp_path / "server", {"shop1/a": b"1"}), "-k", "private")
    fleet.wait_for(lambda: values_of(fleet.hub, "private"))
    for name, reason in {
        "shop1": "lacks the slash",
        "shop1/x": "lacks the slash",
        "shop2": "lacks the grant",
    }.items():
        words = ("-k", "private", "--receive-only", "--subdirectory", name)
        result = fleet.command("shop1", "files", tmp_path / "shop", *words)
        assert result.returncode and reason in result.stderr
        assert f"peernode user grant shop1 read --keyspace private --prefix {name}/" in result.stderr
    assert not (tmp_path / "shop").exists()
    for prefix in ("shop3", "shop3/"):
        result = fleet.command(
            "hub", "user", "grant", "shop1", "read", "--keyspace", "private", "--prefix", prefix
        )
        assert ("without a final /" in result.stderr) == (prefix == "shop3")


@pytest.mark.long
def test_a_subdirectory_beyond_the_watch_limit_is_reported(fleet: Fleet, tmp_path: Path) -> None:
    """The limit is reached long after the start, and the files are still sent."""
    server, home = write(tmp_path / "server", {"first/a": b"1"}), f"PEERNODE_HOME={fleet.daemons.home}"
    bridge = BridgeProcess(tmp_path / "log", "hub", ["files", str(server)], prefix=("env", home, *NO_WATCHES))
    fleet.bridges.append(bridge)
    bridge.wait_for_output("synchronizing")
    (server / "late").mkdir()
    bridge.wait_for_output("fs.inotify.max_user_watches")
    write(server, {"late/a": b"2"})
    fleet.wait_for(lambda: "late/a" in values_of(fleet.hub, "files"))
    fleet.wait_for(lambda: "max_user_watches" in fleet.command("hub", "files", "status").stdout)
