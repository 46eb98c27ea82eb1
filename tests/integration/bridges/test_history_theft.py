"""A directory's history under forged times and floods of versions."""

import os
import time

import pytest

from peernode.bridges.files.history import archive as archive_module
from peernode.bridges.files.history.archive import Archive, KeptVersion, marked_s, read_archive
from peernode.bridges.files.history.recovery import by_arrival, by_path, choose, clock_warnings
from peernode.bridges.files.path_versions import ABSENT, FILE, PathState

from .file_versions import Machine, add, disk_bytes, listed, version

DAY_S = 86400


@pytest.mark.parametrize(
    ("periods", "warning", "expected"),
    [
        ([(FILE, 1, 5, 6), (FILE, 5, 20, 21)], "", 6),
        ([(FILE, 1, 5, 0), (FILE, 5, 20, 0)], "", 5),
        ([(FILE, 1, 5, 375)], "", 1),
        ([(FILE, 1, 5, 2005)], "arrived only", 1),
        ([(FILE, 1, 5, 2005), (FILE, 5, 20, 2021)], "arrived only", 1),
        ([(ABSENT, 0, 5, 2005), (FILE, 5, 20, 2021)], "arrived only", None),
        ([(FILE, 1, 9000, 6), (FILE, 9000, 9001, 21)], "clock was wrong", 6),
    ],
)
def test_forged_times_are_noticed(periods, warning, expected):
    """A change or a new path that is dated back or ahead causes a warning, and the arrival times are not misled."""
    history = by_path(
        version(b"a", since, at, kind, arrived_ms=arrived) for kind, since, at, arrived in periods
    )
    found = [why for _, why in clock_warnings(history, b"", choose(history, b"", 10), 10)]
    assert [warning in it for it in found] == [True] * bool(warning)
    kept = choose({b"a": by_arrival(history[b"a"])}, b"", 10).versions.get(b"a")
    assert (kept and kept.version.since_ms) == expected


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(archive_module, "FILE_HISTORY_BYTES_MAX", 1 << 20)
    machine = Machine(tmp_path, monkeypatch)
    machine.wall_s = 20_000 * DAY_S
    return machine


def restarted(machine, after_s=0):
    machine.boot_s, machine.wall_s = machine.boot_s + after_s, machine.wall_s + after_s
    (archive := Archive(machine.path, 7 * DAY_S, print)).step()
    return archive


@pytest.mark.parametrize("size", [200_000, 400_000])
def test_the_first_version_outlasts_a_flood_for_a_day(machine, size):
    """That holds for small and large files, and after a restart. Later it is dropped like any other."""
    for after_s, is_kept in ((0, True), (DAY_S, True), (DAY_S, False)):
        archive = restarted(machine, after_s)
        for _ in range(8):
            machine.boot_s += 1
            add(archive, "a", size)
        assert next(read_archive(archive.path, [])).has_content == is_kept
        assert disk_bytes(archive) <= 2 << 20 and not restarted(machine).loss


def test_new_paths_give_way_to_old_ones_and_the_loss_is_reported(machine):
    """Backdated new paths cannot use up the room for pinned versions. A loss is reported for a day."""
    archive = restarted(machine)
    for number in range(24):
        machine.boot_s += 1
        path, state = b"%d" % number, PathState(FILE, os.urandom(200_000))
        if number != 8:
            archive.add([(KeptVersion(path, PathState(), 0, 0, "n1", False, arrived_ms=10**8), b"")])
        kept = KeptVersion(path, state.summary, 200_000, 1, "n1", True, arrived_ms=10**8)
        archive.add([(kept, state.content)])
    assert listed(archive)["8"] and disk_bytes(archive) <= 2 << 20
    assert "cannot go back a day" in restarted(machine).loss
    assert not restarted(machine, DAY_S + 1).loss


def test_dropped_headers_are_recorded(machine, monkeypatch):
    """`recover` can tell that versions are missing from the list."""
    monkeypatch.setattr(archive_module, "FILE_HISTORY_BYTES_MAX", 40_000)
    archive = restarted(machine)
    for _ in range(20):
        add(archive, "a", 10)
    assert marked_s(archive.path, ".evicted") == pytest.approx(time.time(), abs=1)
