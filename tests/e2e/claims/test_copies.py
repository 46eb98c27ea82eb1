"""What nodes say after a start from a copy of a data directory, and what a backup says that it leaves out."""

import shutil
from pathlib import Path

from peernode.client import Client

from ...waiting import wait_until
from ..access.users import add_user
from ..harness.clusters import value
from ..harness.daemons import Daemons
from .testbed import await_none


def copy_store(source: Path, target: Path) -> None:
    """Replace the database and the journal in `target` with those in `source`."""
    target.mkdir(exist_ok=True)
    for file in target.glob("store.*"):
        file.unlink()
    for file in source.glob("store.*"):
        shutil.copy(file, target)


def test_copy_without_the_commit_counter_is_not_healthy(daemons: Daemons, tmp_path: Path) -> None:
    """A copy that missed `commits.N` and the last writes reports a possible loss, until an operator has seen it."""
    a = daemons("a").start()
    with a.connect() as node:
        node.put("early", "v")
    a.terminate()
    copy_store(a.directory, tmp_path / "store")
    with a.start().connect() as node:
        node.put("late", "v")
        shutil.copytree(
            a.directory, tmp_path / "copy", ignore=shutil.ignore_patterns("commits.*", "store.*", "sock")
        )
    a.kill()
    copy_store(tmp_path / "store", tmp_path / "copy")
    shutil.rmtree(a.directory)
    (tmp_path / "copy").rename(a.directory)

    for _ in range(2):  # the report outlasts a restart
        with a.start().connect() as node:
            assert (value(node, "early"), value(node, "late")) == (b"v", None)
            health = daemons.command("health")
            assert (health.returncode, "commits.N is missing" in health.stdout) == (8, True)
            assert daemons.command("backup", str(tmp_path / "all.jsonl")).returncode == 1
        a.terminate()

    a.start()
    daemons.command("health", "--seen")
    wait_until(lambda: daemons.command("health").returncode == 0, what="a to be healthy")


def test_members_are_in_sync_after_a_start_from_an_old_copy(daemons: Daemons, tmp_path: Path) -> None:
    """A peer does not stay ahead of a copy that accepted writes before it learned that it was old."""
    a, b = daemons.start("ab")
    a.terminate()
    shutil.copytree(a.directory, tmp_path / "copy")
    with a.start().connect() as node:
        node.put("later", "v", acks=1)
    a.terminate()
    b.terminate()
    shutil.rmtree(a.directory)
    (tmp_path / "copy").rename(a.directory)

    with a.start().connect() as one:
        one.put("new", "v")
        one.put("brief", "v", ttl=1.5)
        # Heartbeats repeat a write's sequence number for a second, which would correct the peer's view.
        wait_until(lambda: value(one, "brief") is None, what="the expiry")
        with b.start().connect() as other:
            wait_until(lambda: value(one, "later") and value(other, "new"), what="the exchange")
            await_none(lambda: lag_of(one) or lag_of(other), "both members to be in sync")


def lag_of(node: Client) -> object:
    status = node.sync_status()
    return not status["in_sync"] and status


def test_backup_and_restore_mention_users(daemons: Daemons, tmp_path: Path) -> None:
    """Both commands say that users are not included, but only if there are any."""
    a, _ = daemons("a").start(), daemons("z", "other").start()
    file = str(tmp_path / "all.jsonl")

    def mentions_users() -> list[bool]:
        results = [
            daemons.command("--node", "a", "backup", file),
            daemons.command("--node", "z", "restore", file),
        ]
        assert [it.returncode for it in results] == [0, 0]
        return ["users and their grants are not part of a backup" in it.stderr for it in results]

    assert mentions_users() == [False, False]
    with a.connect() as node:
        add_user(node, "app")
    assert mentions_users() == [True, True]
