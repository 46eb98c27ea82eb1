"""Tests of when aborted handshakes count as evidence of another cluster."""

import io

import pytest

from peernode.limits import FOREIGN_DIALS_WINDOW_S
from peernode.log import Log
from peernode.runtime.foreign_cluster import ForeignDials


@pytest.mark.parametrize(
    ("is_alone", "is_explicit", "interval_s", "is_reported"),
    [
        (True, True, 1, True),
        (False, True, 1, True),
        (True, False, 1, True),
        (False, False, 1, False),
        (True, True, 0.001, False),
        (True, True, 60, False),
    ],
)
def test_only_persistent_dials_are_reported(
    is_alone: bool, is_explicit: bool, interval_s: float, is_reported: bool
) -> None:
    """A burst, rare dials and timeouts of members are ignored. A report is logged once, and clears by itself."""
    now_s, log = 0.0, Log("info", lambda: 0, io.StringIO())
    dials = ForeignDials(log, lambda: now_s, lambda: is_alone)
    for number in range(200):
        now_s += interval_s
        dials.record(f"192.0.2.{number}", is_explicit=is_explicit)
    assert (bool(dials.describe()), log.written) == (is_reported, int(is_reported))

    now_s += FOREIGN_DIALS_WINDOW_S
    assert dials.describe() == ""
