"""Tests of `peernode demo`, the first command that new users run."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ...waiting import wait_until


@pytest.mark.fast
def test_demo_succeeds_and_reports_json() -> None:
    """`peernode demo` checks itself, exits with 0, and reports the result of each scene."""
    done = subprocess.run(
        [sys.executable, "-P", "-m", "peernode", "demo", "--json"],
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")
    facts = json.loads(done.stdout)
    assert facts["ok"] is True
    assert facts["keys"] == 101
    assert {"visible_ms", "dead_ms_a", "dead_ms_c", "restart_ms", "digest", "took_s"} <= facts.keys()
    assert {"broadcast_ms", "invalidated_ms"} <= facts.keys()
    assert (facts["partitioned"], facts["healed"]) == (["red", "red", "blue"], ["blue", "blue", "blue"])
    assert (facts["aborted_by"], facts["balances"]) == (["bob"], ["70", "30"])


def test_demo_needs_no_privileges_and_fits_on_two_screens() -> None:
    """Without any capability, the demo shows all eight scenes in at most 48 lines of 100 columns."""
    unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    command = [*unprivileged, sys.executable, "-P", "-m", "peernode", "demo"]
    lines = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()

    scenes = [line.split()[1] for line in lines if line[:1].isdigit()]
    assert scenes == ["Start", "Write", "Broadcast", "Cache", "Crash", "Restart", "Partition", "Change"]
    assert len(lines) <= 48
    assert max(map(len, lines)) <= 100


def test_interrupted_demo_cleans_up(tmp_path: Path) -> None:
    """When its terminal closes (SIGHUP), the demo leaves neither daemons nor their directory behind."""
    command = [sys.executable, "-P", "-m", "peernode", "demo"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, env={**os.environ, "TMPDIR": str(tmp_path)}
    ) as demo:
        wait_until(lambda: list(tmp_path.glob("*/dev/a/address")), what="the first node")
        demo.send_signal(signal.SIGHUP)
    assert not list(tmp_path.iterdir())
    assert demo.returncode == 130
