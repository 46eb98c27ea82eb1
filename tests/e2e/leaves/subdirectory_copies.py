"""Copies of one subdirectory of a shared directory."""

import json
from pathlib import Path

from ..bridges.running import BridgeProcess
from ..harness.patched_daemon import patched
from .fleets import Fleet

UNPACED = patched("import peernode.features.leaves.summary as summary; summary.SUMMARY_BURST = 1000")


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
