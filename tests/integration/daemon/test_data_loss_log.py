"""The incidents of data loss keep their kinds across restarts, upgrades and downgrades."""

import pytest

from peernode.runtime.data_dir import DataDir
from peernode.runtime.data_loss_log import DataLossLog

RECOVERABLE = "; this node can recover only the data that other members hold"
RELEASED_LINES = [
    "2026-01-02T03:04:05Z: the last 3 commits are gone from the store, with their writes: the database or its "
    f"journal was damaged, deleted, or replaced by an older copy{RECOVERABLE}",
    "2026-01-02T03:04:05Z: acknowledged writes may be gone from the store: the file commits.N is missing, "
    "as it can be in a copy that was made while the node was running",
    "2026-01-02T03:04:05Z: 2 keys are gone from the disk",
]


@pytest.fixture
def data_dir(tmp_path):
    return DataDir(tmp_path)


def kinds(data_dir):
    return [(it.is_rollback, it.is_recoverable) for it in DataLossLog(data_dir).incidents]


def test_kind_does_not_depend_on_the_description(data_dir):
    """An incident has the kind that it was recorded with, even if its text suggests another."""
    DataLossLog(data_dir).record("reworded", 0, is_rollback=True)
    DataLossLog(data_dir).record(f"gone from the store{RECOVERABLE}", 0, is_only_copy=True)
    assert kinds(data_dir) == [(True, True), (False, False)]
    DataLossLog(data_dir).on_synced()
    assert kinds(data_dir) == [(False, False)]


def test_file_of_a_release_is_understood(data_dir):
    """The lines of 0.4 get their kinds, are not recorded twice, and can be cleared and retracted."""
    (data_dir.path / "losses").write_text("".join(f"{it}\n" for it in RELEASED_LINES))
    assert kinds(data_dir) == [(True, True), (True, False), (False, False)]
    losses = DataLossLog(data_dir)
    losses.record("2 keys are gone from the disk", 0, is_only_copy=True)
    assert list(data_dir.losses()) == RELEASED_LINES
    losses.on_synced()
    losses.retract("2 keys are gone from the disk")
    assert list(data_dir.losses()) == RELEASED_LINES[1:2]


def test_release_can_read_and_acknowledge_the_file(data_dir):
    """The file `losses` keeps its format, and incidents stay acknowledged after 0.4 has removed it."""
    DataLossLog(data_dir).record("2 keys are gone from the disk", 0)
    path = data_dir.path / "losses"
    assert path.read_text() == f"1970-01-01T00:00:00Z: 2 keys are gone from the disk{RECOVERABLE}\n"
    path.unlink()
    assert kinds(data_dir) == []


def test_damaged_kinds_hide_no_incident(data_dir):
    """An incident is still reported if the file of kinds cannot be decoded."""
    DataLossLog(data_dir).record("2 keys are gone from the disk", 0)
    (data_dir.path / "losses.json").write_bytes(b"\xff[")
    assert kinds(data_dir) == [(False, True)]
