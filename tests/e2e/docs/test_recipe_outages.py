"""The servers of the small recipes start without their daemon, and outlive its crash."""

import os
import runpy
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, environment
from ..harness.old_releases import ROOT

RECIPES = ROOT / "docs/recipes"


@contextmanager
def running(program: str, home: Path) -> Iterator[Path]:
    """Run a program of a recipe, and yield the file with its output once it has found no daemon."""
    with (output := home / "output").open("w") as file:
        process = subprocess.Popen(
            [sys.executable, RECIPES / program],
            env=environment(home) | {"PEERNODE_NODE": "a"},
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    try:
        wait_until(lambda: "no daemon" in output.read_text(), what="the first attempt")
        yield output
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def test_flags(daemons: Daemons) -> None:
    """Flags are off before the daemon starts, and keep their values while it is down."""
    with running("flags/shop.py", daemons.home) as output:
        port = int(output.read_text().split()[0])

        def colour() -> str:
            with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
                connection.request("GET", "/")
                return connection.getresponse().read().decode().split()[0]

        assert colour() == "light"
        for value, expected in (("on", "dark"), ("off", "light")):
            with (daemon := daemons("a").start()).connect() as node:
                node.put("flags/dark-mode", value)
            wait_until(lambda expected=expected: all(colour() == expected for _ in range(100)))
            daemon.kill()
            assert colour() == expected


def test_event_handlers(daemons: Daemons) -> None:
    """The handlers of the transfer recipe receive events from each process of the daemon."""
    with running("transfer/welcome.py", daemons.home) as output:
        for name in ("Ada", "Bob"):
            with (daemon := daemons("a").start()).connect() as node:
                wait_until(
                    lambda name=name, node=node: (
                        node.publish("user.created", name) and f"mail to {name}" in output.read_text()
                    )
                )
            daemon.kill()


def test_cache(daemons: Daemons, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the daemon, reads and renames go to the database."""
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    with closing(sqlite3.connect(file := daemons.home / "users.db")) as database, database:
        database.execute("CREATE TABLE user AS SELECT 1 AS id, 'Ada' AS name")
    users = runpy.run_path(str(RECIPES / "cache/users.py"))["Users"](file, "a")
    with users.node:
        assert users.name(1) == "Ada"
        daemon = daemons("a").start()
        assert users.name(1) == users.node.cache_get("user/1").value.decode() == "Ada"
        daemon.kill()
        users.rename(1, "Bob")
        assert users.name(1) == "Bob"
