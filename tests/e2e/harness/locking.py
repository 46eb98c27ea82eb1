"""Helpers for tests of locks whose outcome must not depend on a renewal being in time.

A lease with a short TTL expires when a loaded machine delays its renewal. These tests use a TTL that outlasts them,
and shorten the interval between renewals instead.
"""

import subprocess
import sys

import pytest

from peernode.client import Lease, lock_timing

from ...waiting import wait_until
from .daemons import Daemons, environment
from .patched_daemon import patched

TTL_S = 600.0
RENEWALS = 12_000
"""Renewals per TTL_S, which is one every 50 ms."""

RENEWS_OFTEN = patched(f"from peernode.client import lock_timing; lock_timing.RENEWALS_PER_TTL = {RENEWALS}")
"""A command prefix for `locked` that makes the subprocess renew its lease every 50 ms."""


def renew_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the clients of this process renew a lease of TTL_S every 50 ms."""
    monkeypatch.setattr(lock_timing, "RENEWALS_PER_TTL", RENEWALS)


def await_renewals(lease: Lease) -> None:
    """Wait until the daemon has granted two more renewals of `lease`."""
    for _ in range(2):
        wait_until(lambda before_s=lease.until_s: lease.until_s > before_s, what="a renewal")


def locked(
    cluster: Daemons, name: str, *arguments: str, node: str = "a", prefix: tuple[str, ...] = ()
) -> subprocess.Popen[str]:
    """Start `peernode lock NAME ...` on a node."""
    return subprocess.Popen(
        [*prefix, sys.executable, "-P", "-m", "peernode", "lock", name, "--node", node, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(cluster.home),
        start_new_session=True,  # away from the terminal in which the tests run
    )
