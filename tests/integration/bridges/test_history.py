"""The limits of a directory's history, the choice of versions, and the times that `files recover` accepts."""

import os
import time
from contextlib import nullcontext
from datetime import UTC, datetime

import click
import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.history import archive as archive_module
from peernode.bridges.files.history.archive import Archive, ArchivedVersion, KeptVersion, read_archive
from peernode.bridges.files.history.recovery import by_path, choose, is_part_of_accident
from peernode.bridges.files.history.replacer import Replacer
from peernode.bridges.files.path_versions import DIRECTORY, FILE, LargeContent, PathState
from peernode.cli.commands.files_history import PointInTime
from peernode.client.blobs import chunk_of, reference_of
from peernode.text.progress import ProgressBar

from ...e2e.harness.full_disk import fill_up, small_disk


def add(archive, name, size):
    content = os.urandom(size)
    state = PathState(
        FILE, LargeContent(reference_of([chunk_of(content)]).packed) if size > 250_000 else content
    )
    is_kept = archive.add([(KeptVersion(name.encode(), state.summary, size, 0, "n1", True), state.content)])
    if state.large_content:
        archive.content_path(state.summary).write_bytes(content)
        archive.add_content(state.summary)
    return is_kept


def listed(archive):
    return {it.version.path.decode(): it.has_content for it in read_archive(archive.path, [])}


def disk_bytes(archive):
    return sum(it.stat().st_blocks * 512 for it in archive.path.iterdir())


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


def test_old_versions_expire(tmp_path, monkeypatch):
    """A version is removed when it is older than the limit, without any further change."""
    add(archive := Archive(tmp_path, 3600, print), "small", 10)
    add(archive, "large", 300_000)
    now_s = time.time()
    for age_s, count in ((3500, 3), (3700, 0)):
        monkeypatch.setattr(time, "time", lambda age_s=age_s: now_s + age_s)
        Archive(tmp_path, 3600, print).step()
        assert len(list(tmp_path.iterdir())) == count


@pytest.mark.slow
def test_history_gives_way_on_a_full_disk(tmp_path):
    """The history leaves an eighth of the disk free, shrinks when the disk fills, and then only logs."""
    with small_disk(disk := tmp_path / "disk", 64):
        archive = Archive(disk / "history", 3600, (log := []).append)
        for number in range(70):
            add(archive, str(number), 900_000)
        assert 54 << 20 < disk_bytes(archive) <= 56 << 20
        fill_up(disk / "ballast")
        archive.step()
        assert disk_bytes(archive) <= 48 << 20 and listed(archive)["69"]
        fill_up(disk / "ballast")
        assert not add(archive, "last", 10) and "No space left" in log[0] and not archive.problem


def test_a_command_does_not_displace_what_it_has_just_kept(tmp_path, monkeypatch):
    """A repair leaves the file in place that would push another only copy out of the history."""
    monkeypatch.setattr(archive_module, "FILE_HISTORY_BYTES_MAX", 1 << 20)
    (root := tmp_path / "root").mkdir()
    archive = Archive(tmp_path / "history", 3600, print)
    replacer = Replacer(SyncedDirectory(root, "n1"), archive, "n1", ProgressBar(quiet=True), is_undo=False)
    for name in "abc":
        (root / name).write_bytes(os.urandom(400_000))
        with pytest.raises(OSError, match="no room") if name == "c" else nullcontext():
            replacer.replace(name.encode(), replacer.read(name.encode()), PathState())
    assert (listed(archive), [it.name for it in root.iterdir()]) == ({"a": True, "b": True}, ["c"])


@pytest.mark.parametrize(("age_ms", "is_included"), [(0, True), (3_600_000, False)])
def test_subtree_keeps_files_that_were_replaced_before_the_accident(tmp_path, age_ms, is_included):
    """A deliberate edit from an hour before the last change is not rolled back, unless the file is missing."""
    replacer = Replacer(SyncedDirectory(tmp_path, "n1"), None, "n1", ProgressBar(quiet=True), is_undo=True)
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


def version(path, since_ms, at_ms, kind=FILE, **flags):
    kept = KeptVersion(
        path, PathState(kind, b"%d" % since_ms), 0, since_ms, "n1", **{"is_deleted": False} | flags
    )
    return ArchivedVersion(kept, at_ms, None, 0, True)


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
    assert {path: it.version.since_ms for path, it in choose(HISTORY, scope, before_ms).items()} == expected


@pytest.mark.parametrize(
    "text",
    [
        "2026-03-01T14:05:00.000Z",
        "'2026-03-01 14:05 UTC'",
        "2026-03-01 15:05:00 +0100",
        "2026-03-01t09:05-05:00\r\n",
        "@1772373900",
        "1772373900000",
    ],
)
def test_times_as_people_type_them(text):
    """The output of `files history`, of `date` and of `stat` are all accepted."""
    assert (
        PointInTime().convert(text, None, None) == datetime(2026, 3, 1, 14, 5, tzinfo=UTC).timestamp() * 1000
    )


def test_ages_and_times_of_day(monkeypatch):
    """An age counts back from now, a time of day is the last one that has passed, and other text is refused."""
    now_s = int(time.time())
    monkeypatch.setattr(time, "time", lambda: now_s)
    assert {PointInTime().convert(it, None, None) for it in ("90m", "1h30m ago", "90 minutes ago")} == {
        (now_s - 5400) * 1000
    }
    at_s = PointInTime().convert("9:05", None, None) / 1000
    assert at_s <= now_s and time.localtime(at_s)[3:5] == (9, 5)
    with pytest.raises(click.BadParameter, match="is not a time"):
        PointInTime().convert("03/01/2026", None, None)
