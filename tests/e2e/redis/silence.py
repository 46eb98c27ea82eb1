"""Measures how long a daemon works without sending anything to its peer.

The measure is the CPU time of the daemon's main thread. Whether the peer reports the daemon as stalled depends on
real time, and an overloaded machine can hold up any process for that long.
"""

import re

from peernode.protocol.config import Config

from ...waiting import wait_until
from ..harness.daemons import Daemon

RECORDS_SILENCE = """
import sys, time
from peernode.net.link import Link
def take_and_record(link, take=Link._dequeue):
    now_s = time.thread_time()
    print(f"sent after {now_s - vars(link).get('sent_s', now_s):.3f} s", file=sys.stderr, flush=True)
    link.sent_s = now_s
    return take(link)
Link._dequeue = take_and_record
"""
"""Code for `patched` that logs the CPU time between the writes to each link."""


def silences_s(daemon: Daemon) -> list[float]:
    """The intervals that a daemon with RECORDS_SILENCE has logged so far."""
    return [float(it) for it in re.findall(r"sent after (\S+) s", daemon.log.read_text())]


def assert_never_silent(daemon: Daemon) -> None:
    """Check that no silence up to now was long enough for a peer on an idle machine to report a stall."""
    count = len(silences_s(daemon))
    wait_until(lambda: len(silences_s(daemon)) > count, what="the end of the current silence")
    longest_s, limit_s = max(silences_s(daemon)), Config(name=daemon.name, address=daemon.address).stalled_s
    assert longest_s < limit_s, f"{daemon.name} worked for {longest_s} s without sending to its peer"
