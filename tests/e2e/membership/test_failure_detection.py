"""Failure detection between real processes: which member is dead, has left or is stalled, and for what reason.

The drills in tests/sim/cluster check the detection times in virtual time, and tests/bench/detection.py measures them.
"""

import os
import re
import signal
import subprocess
import time
from typing import Any

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.patched_daemon import patched


def cluster(daemons: Daemons, size: int) -> list[Daemon]:
    """Start `size` daemons, and wait until each has reached all the others."""
    nodes = [daemons("abcde"[0]).start()]
    for name in "abcde"[1:size]:
        nodes.append(daemons(name).start("--seed", nodes[0].address))
    for node in nodes:
        wait_until(
            lambda n=node: all(row["reached"] for row in members(n, size)), what=f"{node.name} to reach all"
        )
    return nodes


def members(node: Daemon, size: int) -> list[dict[str, Any]]:
    with node.connect() as client:
        rows = client.members()
    return rows if len(rows) == size else [{"reached": False}]


def row_of(node: Daemon, name: str) -> dict[str, Any]:
    with node.connect() as client:
        return next(row for row in client.members() if row["name"] == name)


def dead_declarations(node: Daemon) -> list[str]:
    """Return the lines of the node's log in which it declares a member dead."""
    return [line for line in node.log.read_text().splitlines() if "member.dead" in line]


@pytest.mark.parametrize("size", [3, 5])
def test_all_survivors_declare_only_the_killed_member_dead(daemons: Daemons, size: int) -> None:
    """After kill -9, a majority sees closed links and a refused port, and declares the member dead."""
    *survivors, victim = cluster(daemons, size)

    victim.kill()
    for node in survivors:
        wait_until(lambda n=node: row_of(n, victim.name)["state"] == "dead", what=f"{node.name} to notice")

    for node in survivors:
        row = row_of(node, victim.name)
        assert row["why"].startswith("closed: ")
        assert row["why"].endswith(f"(the link closed and {victim.address} refuses connections)")
        assert len(dead_declarations(node)) == 1
        wait_until(lambda n=node: all(n.state_of(it.name) == "alive" for it in survivors))


def test_terminated_member_leaves_and_is_never_declared_dead(daemons: Daemons) -> None:
    """SIGTERM causes a graceful leave, so the member's state becomes and stays `left`."""
    *others, leaver = cluster(daemons, 3)

    assert leaver.terminate() == 0

    assert [row_of(node, leaver.name)["state"] for node in others] == ["left", "left"]
    wait_out_detection_time(others)
    assert [row_of(node, leaver.name)["state"] for node in others] == ["left", "left"]
    assert [dead_declarations(node) for node in others] == [[], []]


@pytest.mark.long
def test_paused_member_is_stalled_and_suspects_no_peer_after_resuming(daemons: Daemons) -> None:
    """A member paused for five seconds is not declared dead, because its kernel still acknowledges.

    After it resumes, it does not suspect the other members either.
    """
    *others, paused = cluster(daemons, 3)

    stopped_ms = time.time_ns() // 1_000_000
    os.kill(paused.pid, signal.SIGSTOP)
    for node in others:
        wait_until(lambda n=node: row_of(n, paused.name)["state"] == "stalled", what=f"{node.name} to notice")
    wait_until(lambda: time.time_ns() // 1_000_000 > stopped_ms + 5000)
    rows = [row_of(node, paused.name) for node in others]
    assert [row["state"] for row in rows] == ["stalled", "stalled"]
    assert [f" ({paused.address}: connected, but " in row["why"] for row in rows] == [True, True]
    os.kill(paused.pid, signal.SIGCONT)
    for node in others:
        wait_until(
            lambda n=node: row_of(n, paused.name)["state"] == "alive", what=f"{node.name} to hear it again"
        )

    wait_out_detection_time([*others, paused])
    assert [dead_declarations(node) for node in (*others, paused)] == [[], [], []]
    assert "member.suspect" not in paused.log.read_text()
    assert "member.stalled" not in paused.log.read_text()
    with paused.connect() as client:
        assert client.status()["refused"] == {}


def test_two_nodes_stay_writable_when_one_stalls(daemons: Daemons) -> None:
    """Missing heartbeats alone never cause a member to be declared dead."""
    awake, paused = cluster(daemons, 2)

    os.kill(paused.pid, signal.SIGSTOP)
    wait_until(lambda: row_of(awake, paused.name)["state"] == "stalled")
    with awake.connect() as client:
        client.put("k", "written meanwhile")
    os.kill(paused.pid, signal.SIGCONT)

    with paused.connect() as client:
        client.put("l", "written after")
        wait_until(lambda: client.get("k"))
        assert client.get("k").value == b"written meanwhile"
    assert [dead_declarations(node) for node in (awake, paused)] == [[], []]


def wait_out_detection_time(nodes: list[Daemon]) -> None:
    """Wait for two seconds of each daemon's uptime, long enough for a false failure detection."""
    for node in nodes:
        start_ms = uptime_ms(node)
        wait_until(lambda n=node, b=start_ms: uptime_ms(n) > b + 2000)


def uptime_ms(node: Daemon) -> int:
    with node.connect() as client:
        uptime: int = client.status()["uptime_ms"]
    return uptime


def test_dial_that_a_crash_resets_counts_as_refused(daemons: Daemons) -> None:
    """A dying process closes its links before its port, so the first redial is often accepted and then reset."""
    a, b = cluster(daemons, 2)
    address = b.address
    os.kill(b.pid, signal.SIGSTOP)
    a.kill()
    patient = patched("from peernode.runtime import outbound\noutbound.HANDSHAKE_S = 600.0")
    a.launch("--log-level", "debug", prefix=patient)
    wait_until(lambda: subprocess.check_output(["ss", "-Htn", "state", "established", "dst", address]))
    b.kill()
    outcomes = wait_until(lambda: re.findall(r"dial\.failed .* outcome=(\w+)", a.log.read_text()))
    assert outcomes[0] == "refused"
