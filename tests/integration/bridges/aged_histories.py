"""Lets the history of a copy age, and checks its old states."""

import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from peernode.bridges import history_space
from peernode.bridges.sql_keep.copies.history import pinning, recorder, segments
from peernode.system.disk_usage import DiskUsage

from .recorded_copies import DAY_S, Copy, apply, insert


@contextmanager
def copy_on_disk(total=1 << 40, history_bytes_max=1 << 30):
    """Yield a copy with 100 kB of rows. Only its history and `other_bytes` fill a simulated disk of `total` bytes."""

    def usage(_):
        return DiskUsage(
            total, total - copy.other_bytes - sum(it.stat().st_size for it in copy.path.rglob("*.undo"))
        )

    with (
        tempfile.TemporaryDirectory() as directory,
        pytest.MonkeyPatch.context() as patch,
        closing(Copy(Path(directory).resolve(), patch)) as copy,
    ):
        copy.other_bytes, copy.free_bytes = 0, lambda: usage(None).free
        for module in (segments, pinning, recorder):
            patch.setattr(module, "disk_usage", usage)
        patch.setattr(history_space, "FILE_HISTORY_BYTES_MIN", 1000)
        patch.setattr(segments, "FILE_HISTORY_BYTES_MAX", history_bytes_max)
        patch.setattr(recorder, "RECORD_BYTES", 16384)
        apply(copy, insert(10, 10_000))
        yield copy


def wait(copy, for_s=recorder.PRUNE_INTERVAL_S):
    copy.now_s += for_s
    copy.head = copy.head._replace(at_ms=copy.now_ms())
    copy.file.refresh()
    copy.history.step()


def rewrite(copy, times, after_s=recorder.PRUNE_INTERVAL_S):
    for _ in range(times):
        apply(copy, "UPDATE t SET pad = randomblob(10000)")
        wait(copy, after_s)


def check_old_state(copy):
    """The history has a state that is a day old, or else the first one, whose successor replaced it at once."""
    before_ms = max(copy.now_ms() - DAY_S * 1000, copy.had[0][0]) + 1
    assert copy.recover(before_ms) in copy.had, f"evicted: no state from before {before_ms}"
    assert len(segments.list_pinned(copy.path)) <= 2 and not copy.history.loss
