"""Each leaf receives its own subdirectory of one directory that a member shares."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from random import Random

from ..bridges.files import contents
from ..bridges.running import BridgeProcess
from ..harness.patched_daemon import patched
from .test_bridges import Fleet, fleet

__all__ = ["fleet"]
UNPACED = patched("import peernode.features.leaves.summary as summary; summary.SUMMARY_BURST = 1000")
LARGE = Random(0).randbytes(1_500_000)


def receive(fleet: Fleet, node: str, root: Path, name: str, *words: object) -> BridgeProcess:
    return fleet.start(node, "files", root, "-k", "private", "--subdirectory", name, "--receive-only", *words)


def write(root: Path, files: dict[str, bytes]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    return root


def equality(fleet: Fleet) -> dict[str, list[bool | None]]:
    leaves = json.loads(fleet.command("hub", "leaf", "list", "--json").stdout)
    return {leaf["user"]: [it["equal"] for it in leaf["bridges"]] for leaf in leaves}


def test_a_leaf_follows_its_subdirectory_with_one_grant(fleet: Fleet, tmp_path: Path) -> None:
    """All kinds of paths and changes arrive, and the commands for a directory work on the copy."""
    fleet.leaf("shop1", "read private shop1/", prefix=UNPACED, private="manual")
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

    write(own, {"deep/large": LARGE + b"more"})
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

    shutil.rmtree(own)
    fleet.wait_for(lambda: list(contents(shop)) == ["local"])
    write(own, {"again": b"4"})
    fleet.wait_for(lambda: sorted(contents(shop)) == ["again", "local"])
