"""Tests of the write history behind `peernode trace` when it exceeds its memory limit."""

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.types import CommitNumber, NodeId
from peernode.runtime.write_trace import WriteTrace

ME = NodeId(bytes(32))


@pytest.mark.parametrize("is_joining", [False, True])
def test_trace_is_complete_after_its_start_time(is_joining: bool) -> None:
    """The trace has every write after `since_ms`, even if the node skipped most writes while it was joining."""
    now_ms = 0
    trace = WriteTrace(ME, lambda: now_ms, lambda: is_joining and now_ms < 19, 1000)
    for now_ms in range(1, 21):
        trace.on_durable([Stage(CommitNumber(now_ms), (Entry(1, b"key", 1, ME, 1, now_ms, b"v"),))])
    times_ms = [it.at_ms for it in trace.search(b"key") if it.at_ms > trace.since_ms]
    assert times_ms == list(range(trace.since_ms + 1, 21))
    assert len(times_ms) == (2 if is_joining else 5)
