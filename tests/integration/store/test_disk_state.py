"""The answers of the disk's state after failed and successful commits, on a file system with given free space."""

import pytest

from peernode.limits import DISK_ALERT_S, DISK_STUCK_S
from peernode.log import Log
from peernode.runtime.disk_health import DiskHealth, DiskSpace

GIB = 1 << 30
AMPLE, EXHAUSTED, TOO_SMALL_FOR_RESERVE = (
    DiskSpace(8 * GIB, 4 * GIB),
    DiskSpace(GIB, 0),
    DiskSpace(1 << 20, 0),
)
FULL = "its disk is full"


class MeasuredDisk(DiskHealth):
    def __init__(self, directory, space):
        super().__init__(directory, Log("error", lambda: 0), lambda: self.now_s)
        self.now_s = 0.0
        self.space = lambda: space

    def answers(self):
        state = self.measure()
        return state.unwritable_reason, state.full_reason, state.refuses_values


@pytest.mark.parametrize(
    ("space", "before", "after"),
    [
        (AMPLE, ("", "", False), (FULL, "failed", False)),
        (EXHAUSTED, (FULL, "the disk is full", False), (FULL, "failed", True)),
        (TOO_SMALL_FOR_RESERVE, (FULL, "", False), (FULL, "failed", False)),
    ],
)
def test_answers_before_and_after_a_failed_commit(tmp_path, space, before, after) -> None:
    """Values are refused only after a failure on a disk with a reserve. A small commit changes no answer."""
    disk = MeasuredDisk(tmp_path, space)
    assert disk.answers() == before
    disk.on_commit_failed(8000, "failed")
    assert disk.answers() == after
    disk.on_durable(10, 0.0)
    assert disk.answers() == after


def test_commit_error_lasts_until_a_commit_succeeds(tmp_path) -> None:
    """The error of the last commit is still reported when the disk no longer counts as unwritable."""
    disk = MeasuredDisk(tmp_path, AMPLE)
    disk.on_commit_failed(8000, "failed")
    disk.now_s = DISK_ALERT_S + 1
    assert disk.answers() == ("", "failed", False)
    disk.on_durable(10, 0.0)
    assert disk.answers() == ("", "", False)


def test_stuck_disk_is_unwritable_but_not_full(tmp_path) -> None:
    """A commit that does not finish makes the disk unwritable until it does."""
    disk = MeasuredDisk(tmp_path, AMPLE)
    disk.on_submitted(1)
    disk.now_s = DISK_STUCK_S + 1
    assert disk.answers() == ("its disk does not respond", "", False)
    disk.on_finished(1)
    assert disk.answers() == ("", "", False)
