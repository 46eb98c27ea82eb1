"""Clients, directory trees and comparisons for the tests of import and export."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from peernode.client import Client

from ...e2e.harness.daemons import Daemons, daemons_in
from ...waiting import wait_until
from .in_process import run_command

VALUE_BYTES_MAX = 256 * 1024
Clients = tuple[Client, Client]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """Two daemons, a and b."""
    with daemons_in(tmp_path_factory.mktemp("bulk")) as daemons:
        daemons.start("ab")
        yield daemons


@pytest.fixture
def on(pair: Daemons) -> Iterator[Clients]:
    """A client of each daemon, with all keys deleted."""
    a, b = (daemon.connect(timeout_s=30) for daemon in pair.all)
    delete_all(a)
    await_same(a, b)
    yield a, b
    a.close()
    b.close()


def delete_all(node: Client) -> None:
    node.call_many([("kv.delete", {"key": item.key}) for item in node.scan()])


def await_same(a: Client, b: Client) -> None:
    wait_until(lambda: a.status()["digest"] == b.status()["digest"], what="both nodes to hold the same")


def run_json(pair: Daemons, *arguments: str | Path) -> dict[str, Any]:
    """Run a command, assert that it succeeds, and return its JSON output."""
    result = run_command(pair, *map(str, arguments), "--json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def contents_of(node: Client) -> dict[bytes, bytes]:
    return {item.key: item.value for item in node.scan()}


def files_below(directory: Path) -> dict[bytes, bytes]:
    root = os.fsencode(directory)
    found = {}
    for path, _, names in os.walk(root):
        for name in names:
            file = os.path.join(path, name)  # noqa: PTH118 - names of bytes
            with open(file, "rb") as opened:  # noqa: PTH123
                found[os.path.relpath(file, root)] = opened.read()
    return found


def make_tree(root: Path, files: dict[bytes, bytes]) -> None:
    for name, content in files.items():
        path = root / os.fsdecode(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
