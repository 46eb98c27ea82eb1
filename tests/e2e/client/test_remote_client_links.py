"""Tests of what a remote client's connections cost while idle, and of which members they trust."""

import re
import subprocess
from pathlib import Path

import pytest

import peernode

from ...waiting import wait_until
from ..harness.daemons import Daemons


def probe_timers_s(port: str) -> list[float]:
    """Return the seconds until the next keepalive probe, for both ends of each connection to a port."""
    listed = subprocess.check_output(["ss", "-Htno", f"sport = :{port} or dport = :{port}"], text=True)
    timers = re.findall(r"keepalive,(?:(\d+)(?:sec|\.))?(?:(\d+)ms)?", listed)
    return [int(seconds or 0) + int(ms or 0) / 1000 for seconds, ms in timers]


@pytest.mark.long
def test_only_the_owner_of_ephemeral_keys_is_probed_every_second(
    daemons: Daemons, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of the two ends of the client's two connections, only the member's end of the one with the key stays so."""
    member = daemons("a").start()
    with member.connect() as owner:
        ticket = owner.call("ticket.create", client=True)["ticket"]
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "elsewhere"))
    port = member.address.rpartition(":")[2]
    with peernode.connect_sync(ticket=ticket) as node:
        node.call("kv.put", key=b"here", value=b"yes", **{"while": "connection"})
        timers_s = wait_until(
            lambda: (found := probe_timers_s(port)) and sum(it >= 2 for it in found) == 3 and found
        )
        assert sorted(it > 1 for it in timers_s) == [False, True, True, True]
        assert node.get("here").value == b"yes"
