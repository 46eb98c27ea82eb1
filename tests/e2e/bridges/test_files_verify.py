"""Tests that `files status` reports equality only with evidence.

Both `files verify` and a running bridge must compare actual file content.
"""

import mmap
import os
from itertools import pairwise
from random import Random

import pytest

from peernode.bridges.files.comparison.convergence_check import directory_statuses

from ...waiting import wait_until
from . import administrator
from .directories import DirectoryPair, suspended, write
from .files import Schedule
from .running import TIMEOUT_S, pause_for, wait_for_value

FILES = {"a": "first", "b": "b", "c": "c", "sub/d": "d"}


def test_the_status_is_not_equal_while_a_change_is_not_replicated(bridges):
    """Directories are not reported as equal while a file is open or too large, or a bridge is suspended.

    In each case, the versions that the bridges have recorded are equal.
    """
    pair = DirectoryPair(bridges, FILES, words=("--max-file-size", "250KiB"))
    with (pair.two / "a").open("ab", buffering=0) as file:
        file.write(b", still open")
        assert [it["equal"] for it in pair.status()] == [False, False]
    pair.wait_for_files(FILES | {"a": "first, still open"})
    with suspended(pair.bridge):
        (pair.two / "a").write_bytes(bytes(300_000))
        assert [it["equal"] for it in pair.status()] == [False, False]
    status = wait_until(lambda: (it := pair.status())[1]["left_out"] and it, TIMEOUT_S)
    assert [it["equal"] for it in status] == [False, False]
    (problem,) = wait_until(lambda: pair.status()[1]["problems"], TIMEOUT_S)
    assert (
        "a is not synchronized (the file is larger than the limit of 250 KiB; see --max-file-size)" in problem
        and ".peernodeignore" in problem
    )
    (pair.one / "incoming").write_bytes(bytes(300_000))
    wait_for_value(lambda: [it["path"] for it in pair.status()[1]["left_out"]], ["a", "incoming"])


def test_directory_kept_for_ignored_files_is_not_a_difference(bridges):
    """A deleted directory that remains on one machine for an editor's backup is not a difference.

    A new file in the directory recreates it everywhere, with its original mode.
    """
    pair = DirectoryPair(bridges, FILES | {"old/deep/e": "e"})
    mode = (pair.one / "old/deep").stat().st_mode
    write(pair.one, {"old/deep/e~": "backup"})
    pair.shell("rm -r sites/old")
    pair.wait_for_files(FILES)
    wait_for_value(lambda: pair.verify(pair.one), (0, {}))
    assert (pair.one / "old/deep/e~").read_text() == "backup" and not (pair.two / "old").exists()

    write(pair.one, {"old/deep/new": "new"})
    pair.wait_for_files(FILES | {"old/deep/new": "new"})
    assert {(root / it).stat().st_mode for root in (pair.one, pair.two) for it in ("old", "old/deep")} == {
        mode
    }


def test_the_status_is_not_equal_after_a_link_to_the_directory_was_switched(bridges):
    """The status reports a problem if the link to the synchronized directory gets a new target.

    The bridge still synchronizes the former target, which the application no longer reads.
    """
    (bridges.directory / "n2/first").mkdir()
    (bridges.directory / "n2/sites").symlink_to("first")
    pair = DirectoryPair(bridges, FILES)
    pair.shell("cp -a first second; ln -sfn second sites")
    wait_until(lambda: "now points to" in str(pair.status()[1]["problems"]), TIMEOUT_S)
    assert [it["equal"] for it in pair.status()] == [False, False]
    pair.shell("ln -sfn first sites")
    pair.wait_for_files(FILES)


def test_the_log_does_not_say_synchronizing_while_the_daemon_is_down(bridges):
    """The bridge does not log "synchronizing" after its failed reconnects, which happen five times a second."""
    pair = DirectoryPair(bridges, FILES)
    bridges.cluster.kill(["n2"])
    try:
        pair.bridge.wait_for_output(down := "waiting: no daemon answers")
        pause_for(1.0)
        assert "synchronizing" not in pair.bridge.output.partition(down)[2]
    finally:
        bridges.cluster.restart(["n2"])
    pair.wait_for_files(FILES)


def test_verify_names_each_difference(bridges):
    """`files verify` lists every difference, even if size and modification time are unchanged.

    It detects the keyspace of a running bridge, and also works without a bridge.
    """
    pair = DirectoryPair(bridges, FILES)
    wait_for_value(lambda: pair.verify(pair.one), (0, {}))
    pair.bridge.kill()
    before = (pair.two / "a").stat()
    write(pair.two, {"a": "FIRST", "extra": "extra", "ignored~": "", "large": "x" * 300_000})
    os.utime(pair.two / "a", ns=(before.st_atime_ns, before.st_mtime_ns))
    (pair.one / "b").chmod(0o644), (pair.two / "b").chmod(0o600), (pair.two / "sub/d").unlink()
    assert pair.verify(pair.two, "--keyspace", bridges.keyspace) == (
        8,
        {
            "a": "has different content than the cluster's copy",
            "b": "has mode 600 on this machine, and 644 in the cluster",
            "extra": "exists only in the local directory",
            "large": "exists only in the local directory",
            "sub/d": "is missing from the local directory",
        },
    )


def test_partitioned_node_does_not_report_equality(bridges):
    """A partitioned node does not report equality, because other members may have newer files."""
    write(root := bridges.directory / "n1/sites", FILES)
    bridges.start("n1", "files", root)
    (node,) = bridges.cluster.clients("n1")
    wait_until(
        lambda: [it["equal"] for it in directory_statuses(node, bridges.keyspace)] == [True], TIMEOUT_S
    )
    with bridges.split("n1"):
        wait_until(lambda: all(it["state"] != "alive" for it in node.sync_status()["peers"]), TIMEOUT_S)
        assert [it["equal"] for it in directory_statuses(node, bridges.keyspace)] == [False]
        assert bridges.command("files", "verify", root).returncode == 8
    wait_until(lambda: all(it["state"] == "alive" for it in node.sync_status()["peers"]), TIMEOUT_S)


def test_a_running_bridge_finds_changes_that_it_was_not_notified_of(bridges):
    """The bridge's periodic comparison finds changes that produce no notification.

    A second write to a mapped page changes no timestamp, and inotify misses a write through a hard link outside the
    directory.
    """
    pair = DirectoryPair(bridges, FILES, changes=("compares_soon", "syncs_as_tmpfs"))
    os.link(pair.two / "b", link := bridges.directory / "link")
    with (pair.two / "a").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = b"dirty"
        # If the kernel writes the page back between two writes, the second one does change the timestamp.
        for old, new in pairwise(["dirty", *(f"{number:05}" for number in range(100))]):
            pair.wait_for_files(FILES | {"a": old})
            changed_ns = os.fstat(file.fileno()).st_ctime_ns
            mapped[:] = new.encode()
            if os.fstat(file.fileno()).st_ctime_ns == changed_ns:
                break
        link.write_text("linked")
        pair.wait_for_files(FILES | {"a": new, "b": "linked"})
    assert old in pair.saved().values()
    pair.bridge.wait_for_output("found a missed change: a ")
    pair.bridge.wait_for_output("found a missed change: b ")


@pytest.mark.long
def test_a_schedule_with_an_administrator_loses_nothing(bridges):
    """A schedule that restores a backup and mounts over a volume loses no edit, and its status is accurate."""
    administrator.play(bridges, 0)


def test_the_status_invariant_catches_a_status_that_ignores_skipped_files(bridges, monkeypatch):
    """The status check of the fault schedules catches a mutant that compares only recorded versions.

    Version 0.2 behaved like this mutant.
    """
    schedule = Schedule(bridges, Random(0))
    for node, root in schedule.roots.items():
        bridges.start(node, "files", root, "--max-file-size", "250KiB")
    schedule.settle()
    monkeypatch.setattr("peernode.bridge_reports.OUT_OF_SYNC_FIELDS", ())
    (schedule.roots["n2"] / "large").write_bytes(bytes(300_000))
    with pytest.raises(AssertionError, match="the status says that"):
        wait_until(lambda: schedule.check_status() and False, TIMEOUT_S)
