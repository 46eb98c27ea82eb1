"""Tests of how the file bridge stores the targets of symbolic links, and which links it skips."""

import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory, UnsupportedPath


@pytest.fixture
def read_link(tmp_path):
    """Return a function that creates `etc/enabled/link` and reads it. `{}` stands for the parent of `etc`."""
    base = tmp_path.resolve()
    for name in ("etc/enabled", "etc/available", "etc/releases/1", "etc2"):
        (base / name).mkdir(parents=True)
    for name, target in {
        "alias": "etc",
        "sites": "etc/available",
        "etc/current": "releases/1",
        "loop": "loop",
    }.items():
        (base / name).symlink_to(target)

    def read(target):
        (base / "etc/enabled/link").symlink_to(target.format(base))
        return SyncedDirectory(base / "etc", "a").read(b"enabled/link").content.decode()

    return read


@pytest.mark.parametrize(
    ("target", "stored"),
    [
        ("../available/./a", "../available/./a"),
        ("{}/etc/available/missing", "../available/missing"),
        ("{}/etc/enabled/a", "a"),
        ("{}/etc/", ".."),
        ("/{}//alias/./available/a", "../available/a"),
        ("{}/sites/a", "../available/a"),
        ("{}/alias/current/a", "../current/a"),
        ("{}/etc/enabled/../available/a", "../available/a"),
        ("../../etc/available/a", "../available/a"),
        ("../available/../releases", "../releases"),
    ],
)
def test_a_target_inside_the_directory_is_stored_as_a_relative_path(read_link, target, stored):
    """In a target path, symlinks outside the synced directory are resolved, and those inside are kept."""
    assert read_link(target) == stored


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("{}/etc2", "a link to .*/etc2, which is outside"),
        ("{}/etc/..", "which is outside"),
        ("../../missing/a", "/missing, which is outside of the directory .No such file"),
        ("{}/loop", "a loop of links"),
        ("../current/../1", "`..` after .*/current, which is not a directory or is reached through a link"),
    ],
)
def test_unsupported_symlink_is_skipped_with_an_accurate_reason(read_link, target, reason):
    """The error explains why a symlink cannot be replicated.

    The target of the last case is inside the synced directory, but only until another link changes.
    """
    with pytest.raises(UnsupportedPath, match=reason):
        read_link(target)
