"""The faults that meet the till of a leaf, whose copy a collector keeps. They are written like those of rows.py."""

import json
import subprocess
import sys
from pathlib import Path

from ...damaged_databases import SALES, migrate, orphan_an_index
from ..harness.daemons import environment
from .leaf_rows import fault
from .leaf_testbed import LEAF, LeafTestbed
from .rows import Moments
from .testbed import await_none

TILL = "till/shop"


@fault
def damaged_till(bed: LeafTestbed) -> Moments:
    """The server names the damage and does not pass the file off as sound, while the shop goes on sending."""

    def reports() -> list[bool]:
        (site,) = json.loads(bed.command("a", "leaf", "list", "--json").stdout)
        health = bed.call("a", "node.health")["reasons"]
        return ["shop.db is damaged" in str(problems) for problems in (health, site["site_problems"])]

    bed.grants.append(f"write {TILL}")
    bed.form()
    assert bed.command("a", "keyspace", "create", TILL, "--policy", "lww").returncode == 0
    await_none(lambda: not bed.insist(LEAF, lambda node: node.keyspace(TILL))["defined"], "the keyspace")
    migrate(till := bed.new_path("db"), SALES)
    (copies := bed.new_path("copies")).mkdir()
    collector = keep(bed, "a", copies, "till/*", "--receive-only")
    sender = keep(bed, LEAF, till, TILL, "--send-only")
    await_none(lambda: not any(bed.home.rglob("*.check")), "the first check")
    stop(sender)
    orphan_an_index(till)
    sender = keep(bed, LEAF, till, TILL, "--send-only")
    await_none(lambda: not all(reports()), "the damage to be named")
    assert bed.command("a", "sql", "recover", "-k", TILL, "--to", bed.new_path("db")).returncode == 8
    yield "the till is damaged"
    migrate(till, "VACUUM")
    await_none(lambda: any(reports()), "the repair to be noticed")
    assert bed.command("a", "sql", "recover", "-k", TILL, "--to", bed.new_path("db")).returncode == 0
    stop(sender)
    stop(collector)
    for name, place in ((LEAF, till), ("a", copies)):
        bed.insist(name, lambda node, place=place: node.call("bridge.dismiss", place=str(place)))


def keep(bed: LeafTestbed, name: str, path: Path, keyspace: str, role: str) -> subprocess.Popen[bytes]:
    arguments = "--node", name, "sql", "keep", path, "--keyspace", keyspace, role
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "peernode", *arguments], env=environment(bed.home)
    )
    bed.resources.enter_context(process)
    bed.resources.callback(process.kill)
    return process


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    assert process.wait() == 0
