"""Which commands are missed at a leaf's site, and which on a member."""

import signal
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemon
from ..harness.full_disk import NO_RESERVE, fill, fill_up, small_disk
from ..harness.leaves import invite_leaf, start_leaf
from ..harness.patched_daemon import patched
from .fleets import Fleet, fleet  # noqa: F401
from .prompt_alerts import PROMPT

# ruff: noqa: F811


NO_FILES = "it runs no `files` for the keyspace shared; start one there, or remove its user's grant"


def await_problems(hub: Daemon, **expected: list[str]) -> None:
    """Wait until the leaves with these names have exactly these problems."""

    def problems() -> dict[str, list[str]]:
        return {row["name"]: row["site_problems"] for row in node.call("leaf.list")["items"]}

    with hub.connect() as node:
        try:
            wait_until(lambda: problems() == expected)
        except AssertionError as failure:
            failure.add_note(str(problems()))
            raise


def await_reports(daemon: Daemon, count: int) -> None:
    with daemon.connect() as node:
        wait_until(lambda: len(list(node.scan(keyspace="bridges"))) == count)


def await_problem(hub: Daemon, text: str) -> None:
    with hub.connect() as node:
        wait_until(lambda: any(text in str(row["site_problems"]) for row in node.call("leaf.list")["items"]))


def test_a_grant_alone_requires_no_command(fleet: Fleet, tmp_path: Path) -> None:
    """A leaf may read a directory's keyspace without `files`. Once it has run that, the command is missed.

    One machine of a site is enough.
    """
    fleet.start("hub", "files", tmp_path / "shared", "-k", "shared")
    await_reports(fleet.hub, 1)
    fleet.leaf("shop", "read shared", "read other", prefix=PROMPT, other="manual")
    fleet.start("shop", "files", tmp_path / "other", "-k", "other", "--receive-only")
    with fleet.hub.connect() as node:  # a leaf without a summary would have no problem either
        wait_until(lambda: any(row["bridges"] for row in node.call("leaf.list")["items"]))
    await_problems(fleet.hub, shop=[])
    copy = fleet.start("shop", "files", tmp_path / "copy", "-k", "shared", "--receive-only")
    copy.wait_for_output("synchronizing")
    copy.kill()
    await_problem(fleet.hub, f"files {tmp_path}/copy")
    fleet.command("shop", "health", "--seen")
    await_problems(fleet.hub, shop=[NO_FILES])
    start_leaf(fleet.daemons("office"), "--ticket", invite_leaf(fleet.hub, "shop"), prefix=PROMPT)
    fleet.start("office", "files", tmp_path / "moved", "-k", "shared", "--receive-only")
    await_problems(fleet.hub, shop=[], office=[])


def test_a_shop_whose_files_never_started_is_reported(fleet: Fleet, tmp_path: Path) -> None:
    """`join-shop` starts the till's sender last, so the server misses that if the script ends before `files` runs.

    A `files` that fails at its start is named.
    """
    fleet.leaf("shop", "write till/shop", prefix=PROMPT, private="manual", **{"till/shop": "lww"})
    (tmp_path / "tills").mkdir()
    fleet.start("hub", "sql", "keep", tmp_path / "tills", "-k", "till/*", "--receive-only")
    await_problem(fleet.hub, "has no sender")
    words = ("files", tmp_path / "copy", "-k", "private", "--subdirectory", "shop", "--receive-only")
    assert "lacks the grant" in fleet.command("shop", *words).stderr
    await_problem(fleet.hub, f"files {tmp_path}/copy")


@pytest.mark.long
def test_a_member_misses_an_ended_bridge_only_if_a_leaf_needs_it(fleet: Fleet, tmp_path: Path) -> None:
    """All are started by hand. No leaf needs an unrelated directory, a second sender or a copy of the prices."""
    fleet.leaf("shop", "read shared", "write till/shop", shared="manual", **{"till/shop": "lww"})
    commands = {
        "unrelated": ("files", "-k", "unrelated"),
        "second": ("files", "-k", "shared"),
        "prices": ("files", "-k", "shared"),
        "copy": ("files", "-k", "shared", "--receive-only"),
        "tills": ("sql", "keep", "-k", "till/*", "--receive-only"),
    }
    for started, (name, words) in enumerate(commands.items(), 1):
        (tmp_path / name).mkdir()
        fleet.start("hub", *words, tmp_path / name)
        await_reports(fleet.hub, started)  # problems are listed in the order in which the commands connected
    for ended, bridge in enumerate(fleet.bridges, 1):
        bridge.process.send_signal(signal.SIGTERM)
        bridge.process.wait()
        await_reports(fleet.hub, len(commands) - ended)
    with fleet.hub.connect() as node:
        problems = wait_until(lambda: node.call("members.problems")[0]["site_problems"])
    assert [problem.split("`")[1] for problem in problems] == [
        f"files {tmp_path}/prices",
        f"sql keep {tmp_path}/tills",
    ]
    assert fleet.command("hub", "health").returncode == 8


@pytest.mark.long
def test_a_bridge_says_once_that_the_disk_is_full(fleet: Fleet, tmp_path: Path) -> None:
    """Only its report cannot be stored, so it works between the errors. It says when they have ended."""
    daemon = fleet.daemons("full")
    with small_disk(daemon.directory, 16):
        try:
            with daemon.start(prefix=patched(NO_RESERVE)).connect() as node:
                node.create_keyspace("shared", "manual")
            bridge = fleet.start("full", "files", tmp_path / "copy", "-k", "shared", "--receive-only")
            await_reports(daemon, 1)
            fill_up(daemon.directory / "ballast")
            with daemon.connect() as node:
                fill(node)
            (tmp_path / "copy/local").touch()
            wait_until(lambda: "retrying for more than" in fleet.command("full", "health").stdout)
            assert (bridge.output.count("synchronizing"), bridge.output.count("the disk is full")) == (1, 1)
            (daemon.directory / "ballast").unlink()
            wait_until(lambda: bridge.output.count("synchronizing") == 2)
        finally:
            daemon.kill()
