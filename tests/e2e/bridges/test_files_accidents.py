"""Accidents on one machine, and changes that `peernode files` must neither lose nor invent."""

import fcntl
import os
import shutil
import stat
import struct
import subprocess
from pathlib import Path

import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.disk.read_only import UNLOCKED
from peernode.bridges.files.disk.watcher import FileWatcher
from peernode.bridges.files.ignore.rules import IgnoreRules

from ...waiting import wait_until
from ..redis.servers import require_program
from .directories import DirectoryPair, suspended, texts, write
from .large_pairs import A, B, C, LargePair
from .mounts import can_mount, mount_namespace
from .running import NODES, TIMEOUT_S, wait_for_value

FS_IOC_SHUTDOWN, WITHOUT_FLUSHING = 0x8004587D, 2
AS_ORDINARY_USER = ("setpriv", "--bounding-set=-dac_override,-dac_read_search") * (os.geteuid() == 0)
"""Makes root obey the modes of its own files."""


@pytest.mark.skipif(not can_mount(), reason="needs a private mount namespace")
def test_power_cut_after_a_change_was_sent_undoes_nothing(bridges):
    """New, overwritten and deleted files stay as the other machine has seen them, on a real ext4 that is cut off."""
    require_program("mkfs.ext4", "e2fsprogs")
    image, root = bridges.directory / "image", bridges.directory / "n2/sites"
    subprocess.run(["mkfs.ext4", "-q", image, "16M"], check=True, capture_output=True)
    root.mkdir()
    with mount_namespace() as namespace:
        mount = ("mount", "-o", "loop,commit=300,noauto_da_alloc", image, root)
        namespace.run(*mount)
        pair = DirectoryPair(bridges, dict.fromkeys("abc", "old"), namespace.view, prefix=namespace.prefix)
        write(pair.two, changed := {"a": "overwritten", "new/new.conf": "new"})
        (pair.two / "b").unlink()
        pair.wait_for_files(changed | {"c": "old"})
        directory = os.open(pair.two, os.O_RDONLY)
        fcntl.ioctl(directory, FS_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSHING))
        os.close(directory)
        pair.bridge.kill()
        namespace.run("umount", root)
        namespace.run(*mount)
        assert texts(pair.two) == changed | {"c": "old"}


def lose_chunks(pair):
    """Remove the keyspace's chunks from every daemon, which notices that when it starts."""
    pair.bridges.cluster.kill(list(NODES))
    for node in NODES:
        for directory in (pair.data_dir(node) / "chunks").iterdir():
            if directory.name not in ("tmp", "holds"):
                shutil.rmtree(directory)
    pair.bridges.cluster.restart(list(NODES))
    pair.node = pair.bridges.cluster.clients("n1")[0]


@pytest.mark.long
def test_lost_chunks_block_no_path(bridges):
    """Writing or deleting a file replaces a version without chunks. Its author uploads what it still has."""
    pair = LargePair(bridges)
    author = bridges.all[0]
    for name in "ab":
        (pair.one / name).write_bytes(A)
    pair.wait_for({"a": A, "b": A})
    pair.bridge.stop()
    lost = {"a": B[1:], "b": B[2:], "c": B[3:]}  # the sizes tell these versions from the earlier ones
    for name, content in lost.items():
        (pair.one / name).write_bytes(content)
    wait_for_value(
        lambda: [it.body.size for name in lost for it in pair.versions("n2", name.encode())],
        [*map(len, lost.values())],
    )
    author.kill()
    lose_chunks(pair)
    pair.bridge.start()
    pair.bridge.wait_for_output("a is skipped: no reachable member has the missing chunks")

    (pair.two / "a").write_bytes(C)
    (pair.two / "b").unlink()
    wait_for_value(
        lambda: [[it.body[0] and it.body.size for it in pair.versions("n1", name)] for name in (b"a", b"b")],
        [[len(C)], [""]],
    )
    wait_for_value(lambda: [it["path"] for it in pair.status()[0]["left_out"]], ["c"])

    author.start()
    pair.wait_for(lost | {"a": C, "a.conflict-n1": lost["a"]})


@pytest.mark.long
def test_new_directories_arrive_under_an_allow_list(bridges):
    """With `*`, `!*/` and `!*.conf`, a directory that does not exist yet is not taken for an ignored file."""
    files = {".peernodeignore": "*\n!*/\n!*.conf\n", "a.conf": "a", "c.conf": "c"}
    pair = DirectoryPair(bridges, files | {"old/a.conf": "old"})
    write(pair.one, added := {"sites/b.conf": "b", "sites/deep/er/c.conf": "c"})
    pair.wait_for_files(files | added | {"old/a.conf": "old"})
    with suspended(pair.bridge):
        for root in (pair.one, pair.two):
            shutil.rmtree(root / "old")
        wait_until(
            lambda: pair.status()[0]["files"] == len(files | added) and not pair.status()[0]["pending"]
        )
    pair.wait_for_files(files | added)


@pytest.mark.parametrize("keeps_time", [False, True])
def test_new_release_with_a_large_file_of_the_same_size_is_no_restore(bridges, keeps_time):
    """A script that a new release lacks stays deleted, also if the new file has the size and time of the old one."""
    pair = LargePair(bridges)
    (pair.two / "app").mkdir()
    first = {"app/binary": A, "app/run": b"run", "app/migrate": b"migrate"}
    for name, content in first.items():
        (pair.two / name).write_bytes(content)
    pair.wait_for(first)
    for binary, scripts in ((B, ["run"]), (B, [])):
        with suspended(pair.bridge):
            modified_ns = (pair.two / "app/binary").stat().st_mtime_ns
            pair.shell("mv sites/app old; mkdir sites/app; rm -r old")
            write(pair.two / "app", {it: it for it in scripts})
            (pair.two / "app/binary").write_bytes(binary)
            if keeps_time:
                os.utime(pair.two / "app/binary", ns=(modified_ns, modified_ns))
        # The second copy has no new content, so it is a restore, and its missing script comes back.
        pair.wait_for({"app/binary": B, "app/run": b"run"})


def test_files_arrive_in_a_read_only_directory(bridges):
    """An ordinary user's bridge creates, replaces and deletes files below a directory of mode 555, which stays so."""
    pair = LargePair(bridges, prefix=AS_ORDINARY_USER)

    def change(line):
        with suspended(bridges.all[0]):
            subprocess.run(
                ["sh", "-ec", f"chmod -R u+w .; {line}; chmod 555 ro ro/ro"], cwd=pair.one, check=True
            )

    (bridges.directory / "large").write_bytes(A)
    change("mkdir -p ro/ro ro/empty; echo 1 >ro/a; echo 1 >ro/ro/b; cp ../../large ro/ro/large")
    pair.wait_for({"ro/a": b"1\n", "ro/ro/b": b"1\n", "ro/ro/large": A})
    change("echo 2 >ro/a; rm ro/ro/b; rmdir ro/empty; mv ro/ro/large ro")
    pair.wait_for({"ro/a": b"2\n", "ro/large": A})
    directories = (root / it for root in (pair.one, pair.two) for it in ("ro", "ro/ro"))
    assert {stat.S_IMODE(it.stat().st_mode) for it in directories} == {0o555}
    assert not (pair.two / "ro/empty").exists()


def test_directory_that_a_crash_left_writable_is_read_only_again(tmp_path):
    """The write permission of a killed bridge is not sent as a change of the mode, and the next scan removes it."""
    (tmp_path / "ro").mkdir()
    (tmp_path / "ro").chmod(0o555 | UNLOCKED)
    directory = SyncedDirectory(tmp_path, "n1")
    assert directory.read(b"ro").mode == 0o555
    list(FileWatcher(directory, lambda: None).walk(IgnoreRules(tmp_path)))
    assert stat.S_IMODE((tmp_path / "ro").stat().st_mode) == 0o555


def test_modification_time_is_replicated(bridges):
    """`touch` reaches the other machine, in both directions, for a large file too, and runs no reload command."""
    reloads = bridges.directory / "reloads"
    pair = LargePair(bridges, run=("sh", "-c", f"ls {bridges.directory}/n2/sites >>{reloads}"))
    # The reload for `small` could otherwise list the large file too.
    wait_until(lambda: reloads.exists() and "small" in reloads.read_text(), TIMEOUT_S)
    (pair.one / "large").write_bytes(A)
    pair.wait_for({"large": A})
    wait_until(lambda: "large" in reloads.read_text(), TIMEOUT_S)
    inodes = [Path(pair.two, it).stat().st_ino for it in ("small", "large")]
    for source, target, time_s in (
        (pair.one, pair.two, 2e9),
        (pair.two, pair.one, 2.1e9),
        (pair.one, pair.two, 1e9),
    ):
        for name in ("small", "large"):
            os.utime(source / name, (time_s, time_s))
            wait_for_value(lambda file=target / name: file.stat().st_mtime, time_s)
    pair.wait_for({"large": A})
    assert [Path(pair.two, it).stat().st_ino for it in ("small", "large")] == inodes
    (pair.one / "zz").touch()
    wait_until(lambda: "zz" in reloads.read_text(), TIMEOUT_S)
    assert reloads.read_text().count("large") == 2
