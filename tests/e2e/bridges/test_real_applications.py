"""Django, Huey and APScheduler beside failover and `sql sync`, in both journal modes, through stops and crashes."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from ...platforms.downloads import pip
from ...waiting import wait_until
from . import applications
from .applications import PACKAGES
from .keep import dump, last_state, rows, write
from .running import TIMEOUT_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("name", ["django", "huey", "apscheduler"]),
    pytest.mark.parametrize("mode", ["delete", "wal"]),
]

EVENTS = ("stop", "stop", "crash") * 4 + ("stop",)
"""The six combinations have 54 stops and 24 crashes in all."""
ENVIRONMENT = {}
TABLES = {"django": "django_session", "huey": "kv", "apscheduler": "apscheduler_jobs"}


@pytest.fixture(scope="module", autouse=True)
def packages(tmp_path_factory):
    pip("install", "--target", target := tmp_path_factory.mktemp("packages"), *PACKAGES)
    ENVIRONMENT["PYTHONPATH"] = str(target)


@contextmanager
def running(name, path, mode):
    """Run the application, and yield its process and a function that has it do some work without an error."""
    command, environment = (
        [sys.executable, applications.__file__, name, path],
        os.environ | ENVIRONMENT | {"JOURNAL_MODE": mode},
    )
    with subprocess.Popen(
        command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as process:

        def work(steps):
            process.stdin.write(b"\n" * steps)
            assert [process.stdout.readline() for _ in range(steps)] == [b"done\n"] * steps

        yield process, work


def create(name, path, mode):
    with running(name, path, mode) as (_, work):
        work(1)
    write(path, f"PRAGMA journal_mode={mode}")


def work_and_end(name, path, mode, bridge, event):
    """Let the application work. In a crash, it is killed at work together with the bridge."""
    with running(name, path, mode) as (process, work):
        work(11)
        if event == "crash":
            process.stdin.write(b"\n" * 1000)
            work(3)
            bridge.kill(), process.kill()


def check_sound(path, mode):
    assert rows(path, "PRAGMA integrity_check") == [("ok",)]
    assert rows(path, "PRAGMA foreign_key_check") == []
    assert rows(path, "PRAGMA journal_mode") == [(mode,)]


def test_application_beside_failover(bridges, name, mode):
    """A stop hands over every commit, and a crash leaves a sound file."""
    paths = [bridges.directory / node / "app.db" for node in ("n1", "n2")]
    create(name, paths[0], mode)
    both = [bridges.start(it.parent.name, "sql", "keep", it, "--ttl", "3s") for it in paths]
    for number, event in enumerate(EVENTS):
        old, new = number % 2, 1 - number % 2
        wait_until(lambda: " writes app.db" in last_state(both[old]), TIMEOUT_S)  # noqa: B023
        both[new].wait_for_output("standby with")
        check_sound(paths[old], mode)
        work_and_end(name, paths[old], mode, both[old], event)
        if event == "stop":
            expected = dump(paths[old])
            assert both[old].stop() == 0
        both[new].wait_for_output(" writes app.db")
        assert event == "crash" or dump(paths[new]) == expected
        both[old].start()


def test_application_beside_sync(bridges, name, mode):
    """The other database gets the application's rows, whenever the bridge ends."""
    paths = [bridges.directory / node / "app.db" for node in ("n1", "n2")]
    for path in paths:
        create(name, path, mode)
    bridge, _ = (bridges.start(it.parent.name, "sql", "sync", it, "--table", TABLES[name]) for it in paths)
    query = f"SELECT * FROM {TABLES[name]} ORDER BY 1, 2"
    for event in EVENTS:
        bridge.wait_for_output("syncing")
        work_and_end(name, paths[0], mode, bridge, event)
        assert event == "crash" or bridge.stop() == 0
        bridge.start()
        wait_until(lambda: rows(paths[0], query) == rows(paths[1], query), TIMEOUT_S)
        for path in paths:
            check_sound(path, mode)
