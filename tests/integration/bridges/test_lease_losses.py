"""Tests of when the expiries of a failover writer's lease count as a problem."""

import time
from collections import deque
from types import SimpleNamespace

import pytest

from peernode.bridges.sql_keep.failover.roles import LEASE_LOSS_WINDOW_S, SqliteFailover


@pytest.mark.parametrize(("slept_s", "problems"), [(0, 1), (LEASE_LOSS_WINDOW_S, 0)])
def test_a_suspend_separates_two_expiries(
    monkeypatch: pytest.MonkeyPatch, slept_s: float, problems: int
) -> None:
    """A machine that sleeps on two nights loses two leases, with little time between them on its monotonic clock."""
    logged: list[str] = []
    failover = object.__new__(SqliteFailover)
    vars(failover).update(_losses_s=deque(), _ttl_s=5, _bridge=SimpleNamespace(log=logged.append))
    failover._count_loss()
    monkeypatch.setattr(time, "clock_gettime", lambda clock, read=time.clock_gettime: read(clock) + slept_s)
    failover._count_loss()
    assert len(logged) == problems
