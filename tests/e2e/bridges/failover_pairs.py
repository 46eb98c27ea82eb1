"""Starts a writer and a standby of `sql keep`, and waits for their values."""

import sys

from ...waiting import wait_until
from .keep import rows, write
from .running import TIMEOUT_S

TABLE = "CREATE TABLE t (a); INSERT INTO t VALUES ('first');"
SHORT_TTL = "5s"
"""A lease whose expiry a test can wait for, but which outlasts a stall of a loaded machine."""
SLEEPER = (sys.executable, "-c", "import os, signal; print('pid', os.getpid(), flush=True); signal.pause()")


def wait_for_values(path, *values):
    expected = [(it,) for it in values]
    wait_until(lambda: rows(path, "SELECT a FROM t") == expected, TIMEOUT_S, f"{values} in {path}")


def start_pair(bridges, ttl="1m", **how):
    """Start a writer on n1 and a standby on n2. Return both paths and both bridges.

    Only a test that waits for the lease to expire needs a short `ttl`.
    """
    one, two = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    write(one, TABLE)
    one.chmod(0o600)
    writer, standby = (
        bridges.start(it.parent.name, "sql", "keep", it, "--ttl", ttl, **how) for it in (one, two)
    )
    writer.wait_for_output("n1 writes app.db")
    wait_for_values(two, "first")
    return one, two, writer, standby
