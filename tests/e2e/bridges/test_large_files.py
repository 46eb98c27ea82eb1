"""Tests `peernode files` with files that do not fit in a value, and therefore travel as chunks."""

import mmap
import os
import shutil
from pathlib import Path
from zlib import crc32

import pytest

from peernode.bridges.files.ignore.rules import TEMP_PREFIX

from ...waiting import wait_until
from .directories import restore_data_directory, suspended
from .held_transfers import HELD, prefix_for
from .large_pairs import SIZE, A, B, C, LargePair, checksums
from .mounts import can_mount, mount_namespace
from .running import TIMEOUT_S, wait_for_value


@pytest.mark.long
def test_large_file_is_created_moved_changed_and_verified(bridges):
    """A large file arrives with its metadata, triggers a reload, and can move and shrink. `verify` reads it all."""
    reloaded = bridges.directory / "reloaded"
    pair = LargePair(bridges, run=("sh", "-c", f"cp {bridges.directory}/n2/sites/old/a {reloaded}; true"))
    (pair.one / "old").mkdir()
    (pair.one / "old/a").touch(0o640)
    (pair.one / "old/a").write_bytes(A)
    pair.wait_for({"old/a": A})
    assert (
        len({(it.st_mode, it.st_mtime_ns) for it in map(os.stat, (pair.one / "old/a", pair.two / "old/a"))})
        == 1
    )
    wait_until(lambda: reloaded.exists() and reloaded.read_bytes() == A, TIMEOUT_S)

    (pair.two / "old").rename(pair.two / "new")
    (pair.two / "small").write_bytes(B[1:])
    pair.wait_for({"new/a": A, "small": B[1:]})
    assert not (pair.one / "old").exists()
    (pair.one / "small").write_bytes(b"")
    pair.wait_for({"new/a": A})
    wait_for_value(lambda: [(it["bytes_done"], it["bytes_remaining"]) for it in pair.status()], [(0, 0)] * 2)

    pair.bridge.kill()
    (pair.two / "new/a").write_bytes(A[:-1] + b"x")
    wait_for_value(lambda: pair.verify(pair.one), (0, {}))
    differences = {"new/a": "has different content than the cluster's copy"}
    assert pair.verify(pair.two, "--keyspace", bridges.keyspace) == (8, differences)


def test_download_blocks_nothing_and_overwrites_no_edit(bridges):
    """Small files, status and signals overtake a download, a crash leaves no file, and a local edit survives."""
    gate = bridges.directory / "gate"
    pair = LargePair(bridges, prefix=prefix_for(gate))
    (pair.one / "a").write_bytes(A)
    pair.wait_for({"a": A})
    gate.touch()
    (pair.one / "a").write_bytes(B)
    pair.bridge.wait_for_output(f"{HELD} a")
    (pair.one / "sub").mkdir()  # causes a scan, which must leave the staged file alone
    (pair.one / "sub/note").write_bytes(b"note")
    wait_until((pair.two / "sub/note").exists, TIMEOUT_S)
    status = wait_until(lambda: (it := pair.status()[1])["bytes_done"] and it, TIMEOUT_S)
    assert (status["bytes_done"] + status["bytes_remaining"], status["equal"]) == (SIZE, False)
    assert "transferring on n2" in bridges.command("files", "status").stdout

    pair.bridge.kill()
    assert list(pair.two.glob(f"{TEMP_PREFIX.decode()}*")) and checksums(pair.two)["a"] == crc32(A)
    pair.bridge.start()
    pair.bridge.wait_for_output(f"{HELD} a")
    (pair.two / "a").write_bytes(C)
    gate.unlink()
    pair.wait_for({"a": C, "a.conflict-n1": B, "sub/note": b"note"})

    gate.touch()
    (pair.one / "b").write_bytes(A)
    pair.bridge.wait_for_output(f"{HELD} b")
    assert pair.bridge.stop() == 0


def test_upload_publishes_neither_a_mixture_nor_an_early_delete(bridges):
    """A file that changes while it is read is not sent, and a renamed one keeps its chunks referenced throughout."""
    gate = bridges.directory / "gate"
    pair = LargePair(bridges, prefix=prefix_for(gate))
    gate.touch()
    (pair.two / "a").write_bytes(A)
    (pair.two / "other").touch()
    pair.bridge.wait_for_output(f"{HELD} a")
    with (pair.two / "a").open("r+b") as file:
        file.write(B)
    gate.unlink()
    pair.wait_for({"a": B, "other": b""})
    assert [it.past for it in pair.versions("n2", b"a")] == [()]

    gate.touch()
    (pair.two / "a").rename(pair.two / "b")
    (pair.two / "other").unlink()
    wait_until(lambda: not (pair.one / "other").exists(), TIMEOUT_S)
    assert pair.versions("n2", b"a")[0].body[0] == "file"
    gate.unlink()
    pair.wait_for({"b": B})


def test_restored_large_files_do_not_roll_the_cluster_back(bridges):
    """After a restore, outdated files become conflict copies, and a deleted one is saved outside the directory."""
    pair = LargePair(bridges)
    for name in ("a", "b", "deleted"):
        (pair.one / name).write_bytes(A)
    pair.wait_for(dict.fromkeys(("a", "b", "deleted"), A))
    pair.shell("cp -a sites backup; rm backup/small sites/deleted")
    (pair.one / "a").write_bytes(B), (pair.one / "b").write_bytes(B)
    pair.wait_for({"a": B, "b": B})
    with suspended(pair.bridge):
        pair.shell("cp -a backup/* sites")
    pair.wait_for({"a": B, "b": B, "a.conflict-n2": A, "b.conflict-n2": A})
    saved = Path(wait_until(lambda: pair.status()[1]["saved_in"], TIMEOUT_S))
    assert list(checksums(saved).values()) == [crc32(A)]


def test_change_without_a_new_time_is_found_and_the_old_content_saved(bridges):
    """The periodic comparison reads large files too, and finds a write through a memory mapping."""
    pair = LargePair(bridges, changes=("compares_soon", "syncs_as_tmpfs"))
    (draft := bridges.directory / "draft").write_bytes(data := A[:300_000])
    with draft.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[0] = data[0]  # only the first write to a clean page updates the times
        draft.rename(pair.two / "a")
        pair.wait_for({"a": data})
        before = (pair.two / "a").stat()
        mapping[:4] = b"edit"
        pair.wait_for({"a": b"edit" + data[4:]})
        if (pair.two / "a").stat().st_mtime_ns == before.st_mtime_ns:
            saved = Path(wait_until(lambda: pair.status()[1]["saved_in"], TIMEOUT_S))
            assert list(checksums(saved).values()) == [crc32(data)]


def test_replaced_content_is_saved_once_however_often_the_upload_fails(bridges):
    """A copy for each retry of a backdated edit would fill the disk."""
    pair = LargePair(bridges, changes=("second_upload_fails",))
    (pair.one / "a").write_bytes(A)
    pair.wait_for({"a": A})
    (older := bridges.directory / "older").write_bytes(B[1:])
    os.utime(older, (1e9, 1e9))
    older.rename(pair.two / "a")
    pair.wait_for({"a": B[1:]})
    saved = Path(wait_until(lambda: pair.status()[1]["saved_in"], TIMEOUT_S))
    assert list(checksums(saved).values()) == [crc32(A)]


@pytest.mark.skipif(not can_mount(), reason="needs a private mount namespace")
def test_full_disk_fails_only_the_file_that_does_not_fit(bridges):
    """A file that does not fit is reported while others arrive, and is written once there is space."""
    (root := bridges.directory / "n2/sites").mkdir()
    with mount_namespace() as namespace:
        namespace.run("mount", "-t", "tmpfs", "-o", "size=5m", "tmpfs", root)
        pair = LargePair(bridges, view=namespace.view, prefix=namespace.prefix)
        (pair.one / "a").write_bytes(A), (pair.one / "b").write_bytes(B[:300_000])
        wait_until(lambda: "No space left" in str(pair.status()[1]["left_out"]), TIMEOUT_S)
        wait_for_value(lambda: set(checksums(pair.two)), {"small", "b"})
        namespace.run("mount", "-o", "remount,size=20m", root)
        pair.wait_for({"a": A, "b": B[:300_000]})


@pytest.mark.long
def test_large_file_is_sent_again_after_a_restore_of_the_daemon(nodes, bridges):
    """The bridge uploads a file again if the only daemon that had its version and chunks has lost them."""
    pair = LargePair(bridges)
    data_dir = pair.data_dir("n2")
    nodes.kill(["n1", "n2", "n3"])
    backup = shutil.copytree(data_dir, bridges.directory / "backup", ignore=shutil.ignore_patterns("sock"))
    nodes.restart(["n2"])
    try:
        (pair.two / "a").write_bytes(A)
        wait_until(lambda: pair.versions("n2", b"a"), TIMEOUT_S)
        nodes.kill(["n2"])
        restore_data_directory(backup, data_dir)
    finally:
        nodes.restart(["n1", "n2", "n3"])
    wait_until((pair.one / "a").exists)  # n1 may refuse to read the status until it has synced
    with nodes.connect("n1", timeout_s=TIMEOUT_S) as pair.node:
        pair.wait_for({"a": A})
