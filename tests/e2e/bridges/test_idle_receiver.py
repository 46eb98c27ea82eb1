"""`sql keep --receive-only` rests while it has nothing to do, and that delays no update."""

import math
import threading
import time
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.copies.collector.collected_copy import Lane
from peernode.bridges.sql_keep.copies.collector.workers import Workers

from ..harness.patched_daemon import patched
from .keep import rows, write
from .running import TIMEOUT_S, wait_for_value

LOGGED_WAITS = """
import sys
from peernode.client.events import Events
hear = Events.hear
def logged(self, timeout_s=None):
    print(f"resting for {timeout_s} s", file=sys.stderr, flush=True)
    return hear(self, timeout_s)
Events.hear = logged
"""


def test_an_idle_receiver_rests_for_two_seconds(bridges):
    """It still applies the next commit."""
    source, copy = bridges.directory / "n1/app.db", bridges.directory / "n2/app.db"
    write(source, "CREATE TABLE item (id)")
    bridges.start("n1", "sql", "keep", source, "--send-only")
    receiver = bridges.start("n2", "sql", "keep", copy, "--receive-only", prefix=patched(LOGGED_WAITS))
    receiver.wait_for_output("resting for 2.0 s")
    write(source, "INSERT INTO item VALUES (1)")
    wait_for_value(lambda: rows(copy, "SELECT id FROM item"), [(1,)])


class IncompleteCopy:
    """A copy whose first update lacks pages, and asks for another."""

    lane, rest_until_s, due_s = Lane.SLOW, -math.inf, math.inf

    def __init__(self):
        self.is_complete = threading.Event()

    def take_turn(self, _reach):
        if self.due_s == math.inf:
            self.due_s = time.monotonic() + 0.1
        else:
            self.due_s = math.inf
            self.is_complete.set()


@pytest.mark.fast
def test_a_retry_does_not_wait_for_the_main_thread():
    """The worker repeats the update by itself."""
    with closing(Workers()) as workers:
        workers.request(copy := IncompleteCopy())
        assert copy.is_complete.wait(TIMEOUT_S)
