"""Starts a sender and a copy of `sql keep`, and waits until they are equal."""

from ...waiting import wait_until
from .failover_pairs import TABLE, wait_for_values
from .keep import dump, write
from .running import TIMEOUT_S


def start_roles(bridges):
    """Start a sender on `bridges.site` and a copy on n2. Return both paths and both bridges."""
    till, copy = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    write(till, TABLE)
    receiver = bridges.start("n2", "sql", "keep", copy, "--receive-only")
    sender = bridges.start(bridges.site, "sql", "keep", till, "--send-only")
    wait_for_values(copy, "first")
    return till, copy, sender, receiver


def wait_for_equal(till, copy):
    wait_until(lambda: dump(copy) == dump(till), TIMEOUT_S, "equal files")
