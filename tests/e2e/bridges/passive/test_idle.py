"""An idle sender on a real daemon is woken by its application, and by `sql status`."""

import sqlite3
import sys
from contextlib import closing

import pytest

from ....waiting import wait_until
from ..failover_pairs import TABLE, wait_for_values
from ..keep import statuses, write
from ..running import TIMEOUT_S

SLEEPY = (
    "import sys; from peernode.bridges.sql_keep.passive.write_watcher import WriteWatcher; "
    "from peernode.cli.root import main; pause = WriteWatcher.pause_s.fget; "
    "sleep = lambda: print('asleep', flush=True) or 3600; "
    "WriteWatcher.pause_s = property(lambda it: pause(it) if pause(it) < 0.5 else sleep()); "
    "main(sys.argv[sys.argv.index('--node') :])"
)
"""Runs the command line that follows with a sender that never looks at an idle file by itself."""


@pytest.mark.long
@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_a_sender_that_does_not_poll_is_told(bridges, mode):
    """The sender sleeps for an hour whenever its file has been idle for half a second."""
    till, copy = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    write(till, f"PRAGMA journal_mode={mode}; {TABLE}")
    bridges.start("n2", "sql", "keep", copy, "--receive-only")
    sender = bridges.start("n1", "sql", "keep", till, "--send-only", prefix=(sys.executable, "-c", SLEEPY))
    values = ["first"]
    with closing(sqlite3.connect(till, isolation_level=None)) as application:
        application.execute("PRAGMA synchronous=OFF")
        for value in ("second", "third"):
            wait_until(lambda: sender.output.endswith("asleep\n"), TIMEOUT_S)
            application.execute("INSERT INTO t VALUES (?)", (value,))
            wait_for_values(copy, *(values := [*values, value]))
    wait_until(lambda: statuses(bridges, "n3")["n1"]["equal"], TIMEOUT_S)
