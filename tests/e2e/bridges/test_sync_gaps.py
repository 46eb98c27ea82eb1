"""`sql sync` with rows that arrive before earlier writes of their author."""

import json
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from ...waiting import wait_until
from ..harness.daemons import environment
from ..harness.patched_daemon import patched

HOLDS_A_GAP = """
from pathlib import Path
from peernode.protocol.antientropy.session_scheduler import SessionScheduler
from peernode.protocol.replica.replica import Replica
merge, start = Replica.merge_batch, SessionScheduler.start_next
is_gap = lambda author, batch: any(it.key == b"gap" for it in batch.entries(author))
Replica.merge_batch = lambda self, turn, *batch: not is_gap(*batch) and merge(self, turn, *batch)
SessionScheduler.start_next = lambda self, turn: Path({flag!r}).exists() or start(self, turn)
"""
"""Makes a daemon miss the gossip of the key `gap`, and fetch nothing while the file `flag` exists."""


@pytest.mark.parametrize("starts_late", [False, True])
def test_row_that_arrived_beyond_a_gap_does_not_stay_incoming(daemons, starts_late):
    """`sql status` counts nothing once the gap has closed, although no further row arrives.

    That holds too if the row is the first thing that the bridge receives after a restart.
    """
    flag, a = daemons.home / "hold", daemons("a").start()
    b = daemons("b").start("--seed", a.address, prefix=patched(HOLDS_A_GAP.format(flag=str(flag))))

    def incoming():
        status = daemons.command("--node", "b", "sql", "status", "--json").stdout
        return [it["incoming"] for it in json.loads(status)["sync"]]

    def start(command):
        process = subprocess.Popen([*command, "--table", "t", "-k", "t"], env=environment(daemons.home))
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack, a.connect() as writer, b.connect() as reader:
        databases = []
        for name in "ab":
            path = daemons.home / f"{name}.db"
            databases.append(
                stack.enter_context(closing(sqlite3.connect(path, timeout=60, isolation_level=None)))
            )
            databases[-1].execute("CREATE TABLE t (id text PRIMARY KEY)")
            command = [sys.executable, "-P", "-m", "peernode", "--node", name, "sql", "sync", path]
            bridge = start(command)
            wait_until(lambda: incoming() == [0] * len(databases))
        if starts_late:
            bridge.kill()
            wait_until(lambda: incoming() == [0])
        flag.touch()
        writer.put("gap", "")
        databases[0].execute("INSERT INTO t VALUES ('row')")
        if starts_late:
            wait_until(lambda: any(b"row" in it.key for it in reader.scan(keyspace="t")))
            start(command)
        wait_until(lambda: databases[1].execute("SELECT * FROM t").fetchall())
        flag.unlink()
        wait_until(lambda: writer.put("later", "") and reader.get("gap") is not None)
        wait_until(lambda: incoming() == [0, 0])
