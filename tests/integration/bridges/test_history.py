"""The limits of a directory's history, its expiry, and the choice of versions."""

import os
from contextlib import nullcontext
from zlib import crc32

import msgpack
import pytest

from peernode.bridges.cluster_clock import ClusterClock
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.history import archive as archive_module
from peernode.bridges.files.history import locations
from peernode.bridges.files.history.archive import Archive, read_archive
from peernode.bridges.files.history.recovery import by_path, choose, content_of, is_part_of_accident
from peernode.bridges.files.history.replacer import Replacer
from peernode.bridges.files.path_versions import ABSENT, DIRECTORY, FILE, PathState
from peernode.text.progress import ProgressBar

from ...e2e.harness.full_disk import fill_up, small_disk
from .file_versions import Machine, add, disk_bytes, listed, version


@pytest.mark.long
def test_large_files_are_dropped_first_and_stay_listed(tmp_path, monkeypatch):
    """The size limit holds, large files go before older small ones, and a dropped version is still named."""
    monkeypatch.setattr(archive_module, "FILE_HISTORY_BYTES_MAX", 1 << 20)
    archive = Archive(tmp_path, 3600, print)
    for name, size in (("small", 200_000), ("old", 400_000), ("new", 500_000)):
        add(archive, name, size)
    assert listed(archive) == {"small": True, "old": False, "new": True}
    for number in range(5):
        add(Archive(tmp_path, 3600, print), str(number), 200_000)
    assert listed(archive) == {"small": False, "old": False, "new": False} | dict.fromkeys("01234", True)
    for number in range(300):
        add(archive, f"tiny{number}", 10)
    assert disk_bytes(archive) <= 1 << 20 and listed(archive)["tiny299"] and "small" not in listed(archive)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize("jump_s", [0, 10**9, -(10**9)])
def test_old_versions_expire(machine, jump_s):
    """A version is removed when it is older than the limit, without any further change, however the clock is set."""
    machine.fill()
    machine.wall_s += jump_s
    assert [machine.files_after(it) for it in (0, 3500, 200)] == [3, 3, 0]


@pytest.mark.parametrize(("off_s", "left_s"), [(600, 3000), (10**9, 1800), (-(10**9), 3600)])
def test_a_reboot_counts_for_at_most_half_of_the_limit(machine, off_s, left_s):
    """Time without power counts, but a wrong clock at boot neither empties nor preserves a history."""
    machine.fill()
    machine.reboot(off_s)
    assert machine.files_after(0) == 3
    machine.wall_s -= off_s
    assert [machine.files_after(it) for it in (left_s - 100, 200)] == [3, 0]


@pytest.mark.parametrize("error_s", [0, 10**9])
def test_history_of_version_0_4_opens_and_expires(machine, error_s):
    """Its versions keep their dates and come before newer ones. They expire even if its clock was ahead."""
    state, at_s = PathState(FILE, b"text"), int(machine.wall_s + error_s)
    header = msgpack.packb([(b"old", state.summary, 4, 5, "n1", True, False)])
    machine.path.mkdir()
    (machine.path / f"{at_s * 10**9:020d}-{len(header)}-{crc32(header)}.versions").write_bytes(
        header + b"text"
    )
    machine.fill()
    old = next(read_archive(machine.path, []))
    with content_of(old) as (content, _):
        assert (content, old.at_ms, old.version.has_gap) == (b"text", at_s * 1000, False)
    assert [machine.files_after(it) for it in (3500, 200)] == [4, 0]


@pytest.mark.slow
def test_history_gives_way_on_a_full_disk(tmp_path):
    """The history leaves more free than chunks do, shrinks when the disk fills, and then only logs."""
    with small_disk(disk := tmp_path / "disk", 64):
        archive = Archive(disk / "history", 3600, (log := []).append)
        for number in range(70):
            add(archive, str(number), 900_000)
        assert 42 << 20 < disk_bytes(archive) <= 44 << 20
        fill_up(disk / "ballast")
        archive.step()
        assert disk_bytes(archive) <= 24 << 20 and listed(archive)["69"]
        fill_up(disk / "ballast")
        assert not add(archive, "last", 10) and "No space left" in log[0] and not archive.problem


def test_a_command_does_not_displace_what_it_has_just_kept(tmp_path, monkeypatch):
    """A repair leaves the file in place that would push another only copy out of the history."""
    monkeypatch.setattr(archive_module, "FILE_HISTORY_BYTES_MAX", 1 << 20)
    (root := tmp_path / "root").mkdir()
    archive = Archive(tmp_path / "history", 3600, print)
    replacer = Replacer(
        SyncedDirectory(root, "n1"), archive, "n1", ClusterClock(None), ProgressBar(quiet=True), is_undo=False
    )
    for name in "abc":
        (root / name).write_bytes(os.urandom(400_000))
        with pytest.raises(OSError, match="no room") if name == "c" else nullcontext():
            replacer.replace(name.encode(), replacer.read(name.encode()), PathState())
    assert (listed(archive), [it.name for it in root.iterdir()]) == ({"a": True, "b": True}, ["c"])


@pytest.mark.parametrize(("age_ms", "is_included"), [(0, True), (3_600_000, False)])
def test_subtree_keeps_files_that_were_replaced_before_the_accident(tmp_path, age_ms, is_included):
    """A deliberate edit from an hour before the last change is not rolled back, unless the file is missing."""
    replacer = Replacer(
        SyncedDirectory(tmp_path, "n1"), None, "n1", ClusterClock(None), ProgressBar(quiet=True), is_undo=True
    )
    kept = version(b"a", 1, 10)
    assert is_part_of_accident(replacer, {b"a": [kept]}, kept, 10 + age_ms)
    (tmp_path / "a").touch()
    assert is_part_of_accident(replacer, {b"a": [kept]}, kept, 10 + age_ms) == is_included


def test_unreadable_segment_is_reported(tmp_path):
    """A listing that lacks versions says so."""
    add(Archive(tmp_path, 3600, print), "name", 10)
    (segment,) = tmp_path.iterdir()
    segment.write_bytes(segment.read_bytes().replace(b"name", b"mane"))
    assert (list(read_archive(tmp_path, damaged := [])), damaged) == ([], [segment])


HISTORY = by_path(
    [
        version(b"edited", 1, 10),
        version(b"deleted", 2, 11, is_deleted=True),
        version(b"dir/file", 3, 12, is_deleted=True),
        version(b"dir", 4, 13, DIRECTORY),
        version(b"edited", 10, 20),
        version(b"created", 19, 21),
        version(b"dir", 13, 22),
        version(b"edited", 20, 30, is_undo=True),
        version(b"edited", 20, 31),
    ]
)


@pytest.mark.parametrize(
    ("scope", "before_ms", "expected"),
    [
        (b"", None, {b"edited": 10, b"deleted": 2, b"created": 19, b"dir": 13}),
        (b"", 10, {b"edited": 1, b"deleted": 2, b"dir": 4, b"dir/file": 3}),
        (b"", 15, {b"edited": 10, b"dir": 13}),
        (b"", 25, {b"edited": 20}),
        (b"deleted", 15, {b"deleted": 2}),
        (b"edited", 40, {}),
        (b"edit", None, {}),
    ],
)
def test_choice_of_versions(scope, before_ms, expected):
    """Each path gets its newest version, or the one that it had at a time. Nothing is written below a file."""
    assert {
        path: it.version.since_ms for path, it in choose(HISTORY, scope, before_ms).versions.items()
    } == expected


def test_paths_without_a_known_version_are_named():
    """A version counts only until its successor. Gaps, newer paths and paths below a file are reported."""
    history = by_path(
        [
            version(b"kept", 1, 20, until_ms=20, certain_ms=10),
            version(b"unseen", 0, 20, ABSENT, until_ms=20, certain_ms=1),
        ]
    )
    assert [list(it) for it in choose(history, b"", 10)] == [[b"kept"], [b"unseen"], []]
    assert [list(it) for it in choose(history, b"", 11)] == [[], [b"kept", b"unseen"], []]
    assert [list(it) for it in choose(history, b"", None)] == [[b"kept"], [], []]
    assert list(choose(HISTORY, b"", 10).skipped) == [b"created"]
    assert list(choose(HISTORY, b"", None).skipped) == [b"dir/file"]


def test_a_reused_inode_number_gets_no_history(tmp_path, monkeypatch):
    """Without birth times, a new directory cannot be told from a renamed one, so only its keyspace counts."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    monkeypatch.setattr(locations, "birth_time_ns", lambda _: 0)
    old, new = tmp_path / "secrets", tmp_path / "public"
    old.mkdir()
    archive_module.histories_path().mkdir()
    add(archive := Archive(archive_module.archive_path(old), 3600, print), "key", 10)
    locations.HistoryHome(old, "secrets", print).step()
    old.rename(new)
    assert locations.find_history(new) is locations.moved_history(new, "public") is None
    assert locations.moved_history(new, "secrets") == archive.path
