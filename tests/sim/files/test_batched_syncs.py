"""Power cuts and disk errors while `peernode files` syncs many files at once."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from peernode.bridges.files.disk import batch_sync, directory_io
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.path_versions import FILE, PathState
from peernode.bridges.files.safeguards import power_loss

from ..mutation import caught_by, mutants_of
from .disks import batching
from .outcomes import outcome_of
from .simulation import in_new_home, play

pytestmark = pytest.mark.fast

SENDER_CUT, RECEIVER_CUT = "n1:edit n1>n2 n2:run n1:cut", "n1:edit n1>n2 n2:run n2:cut"


def batched_outcome_of(home, script):
    with batching():
        return outcome_of(home, script)


def fail(_):
    raise OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize("script", [SENDER_CUT, RECEIVER_CUT])
def test_a_recorded_file_survives_a_power_cut(tmp_path, script):
    """What a batch has sent or received is durable."""
    assert list(batched_outcome_of(tmp_path, script).values()) == ["n1 at 1"]


@pytest.mark.seeds(40, sample=4)
def test_random_schedules(tmp_path, seed):
    """The invariants hold under kills and power cuts if every sync is a batch."""
    with batching():
        play(tmp_path, seed)


@caught_by(in_new_home(batched_outcome_of, RECEIVER_CUT), "edits were lost")
@caught_by(in_new_home(batched_outcome_of, SENDER_CUT), "edits were lost")
def syncs_no_batch(patch):
    """A batch counts as durable without a sync, and an emptied file counts as an edit."""
    patch.setattr(directory_io, "sync_together", lambda *_: {})
    patch.setattr(power_loss, "distrust_emptied_files", lambda *_: None)


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()


def test_a_change_after_the_batch_is_synced_again(tmp_path, monkeypatch):
    """Only a file that is as it was before the batch counts as durable."""
    directory, synced = SyncedDirectory(tmp_path, "n1"), []
    for name in "ab":
        (tmp_path / name).write_text("old")
    with batching():
        directory.sync_ahead([b"a", b"b"])
    (tmp_path / "b").write_text("new")
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.pread(file, 3, 0)))
    for path in (b"a", b"b"):
        directory.sync_change(path, directory.read(path))
    assert synced == [b"new"]


def test_a_batch_costs_one_call_that_sees_all_its_errors(tmp_path, monkeypatch):
    """The only sync uses the descriptor that was opened before any file of the batch was written."""
    directory, synced = SyncedDirectory(tmp_path, "n1"), []

    def syncfs(file):
        synced.append(Path(f"/proc/self/fd/{file}").read_bytes())
        return True

    monkeypatch.setattr(batch_sync, "LIBC", SimpleNamespace(syncfs=None))  # any other system call raises
    monkeypatch.setattr(batch_sync, "sync_file_system", syncfs)
    monkeypatch.setattr(os, "fsync", fail)
    with batching(), directory.preparing({name: PathState(FILE, name, 0o600) for name in (b"b", b"a", b"c")}):
        assert len(list(tmp_path.iterdir())) == 3
    assert synced == [b"b"]


def test_an_error_is_reported_for_its_file(tmp_path, monkeypatch):
    """A file that the disk has refused is neither sent nor installed, and no temporary file remains."""
    directory, body = SyncedDirectory(tmp_path, "n1"), PathState(FILE, b"new", 0o600)
    (tmp_path / "a").write_text("old")
    monkeypatch.setattr(batch_sync, "sync_file_system", lambda _: False)
    monkeypatch.setattr(os, "fsync", fail)
    with batching():
        directory.sync_ahead([b"a"])
        with directory.preparing({b"b": body}), pytest.raises(OSError, match="Input/output"):
            directory.write(b"b", body, PathState())
    monkeypatch.undo()  # a second sync would succeed, because the kernel reports an error once
    with pytest.raises(OSError, match="Input/output"):
        directory.sync_change(b"a", directory.read(b"a"))
    with batching(), directory.preparing({b"unused": body}):
        pass
    assert [path.name for path in tmp_path.iterdir()] == ["a"]
