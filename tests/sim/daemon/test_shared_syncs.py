"""Tests that a series of coordinated writes shares disk syncs, on whole daemons in virtual time."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Put

from . import committer
from .disks import is_ready_to_vote
from .runs import KEYSPACE, form_cluster
from .simulation import Simulation, simulate

WRITES = 40
OTHER_SYNCS_MAX = 8
"""Allows for the last values and outcomes of the series, and for periodic records."""


def test_series_of_writes_takes_one_sync_each(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each voter stores the values and outcomes of earlier writes together with its vote on the next."""
    monkeypatch.setattr(committer, "DISK_LATENCY_S", (0.001, 0.001))
    syncs = Counter[str]()

    async def write_series(simulation: Simulation) -> None:
        simulation.network.latency_s = (0.002, 0.002)
        hosts = [simulation.host(name) for name in "abc"]
        await form_cluster(simulation, hosts, "coordinated")
        await simulation.until(lambda: all(map(is_ready_to_vote, hosts)), "the voters")
        for host in hosts:
            host.runtime.disk.on_durable.append(lambda *_, name=host.name: syncs.update([name]))
        for number in range(WRITES):
            outcome = await hosts[0].ask(lambda ref, key=b"%d" % number: Put(ref, KEYSPACE, key, b"v"))
            assert not isinstance(outcome, RequestError), outcome
        await simulation.until(lambda: len({host.digest for host in hosts}) == 1, "all to hold the values")

    simulate(1, tmp_path, write_series)

    assert all(WRITES <= syncs[name] <= WRITES + OTHER_SYNCS_MAX for name in "abc"), syncs
