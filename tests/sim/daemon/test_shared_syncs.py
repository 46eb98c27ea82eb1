"""Tests that a series of coordinated writes shares disk syncs, on whole daemons in virtual time."""

from collections import Counter
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import pytest
import trio

from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.config import Config
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Put, QuorumRead, ReadFresh

from ..slow_disks import count_paths
from . import committer
from .disks import is_ready_to_vote
from .runs import KEYSPACE, form_cluster
from .simulation import Host, Simulation, simulate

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


SYNC_S, CLIENT_S = 0.005, 0.0003
"""The duration of a slow sync, and the time from a response to the client's next request."""
ANNOUNCED_S = 0.004
"""A time after a commit at which its outcome has been sent, but its values are not durable."""


async def slow_voters(simulation: Simulation, one_way_s: float, policy: str = "coordinated") -> list[Host]:
    simulation.network.latency_s = (one_way_s, one_way_s)
    hosts = [simulation.host(name) for name in "abc"]
    for host in hosts:
        host.sync_s = SYNC_S
    await form_cluster(simulation, hosts, policy)
    await simulation.until(lambda: all(map(is_ready_to_vote, hosts)), "the voters")
    await trio.sleep(2)
    return hosts


async def syncs_per_write(hosts: list[Host], one_way_s: float) -> float:
    """Write one key through `hosts` in turn. Return the median latency beyond a round trip, in syncs."""
    times_s = []
    for host in islice(cycle(hosts), WRITES):
        await trio.sleep(CLIENT_S)
        began_s = trio.current_time()
        assert isinstance(await host.ask(lambda ref: Put(ref, KEYSPACE, b"key", b"v")), TxnCommitted)
        times_s.append(trio.current_time() - began_s)
    return round((median(times_s) - 2 * one_way_s) / SYNC_S, 1)


@pytest.mark.parametrize("one_way_s", [0.0003, 0.01], ids=["lan", "sites"])
@pytest.mark.parametrize("members", [1, 3])
def test_write_of_a_busy_key_waits_for_one_slow_sync(tmp_path, monkeypatch, members, one_way_s):
    """In virtual time, a key that was just written takes one round trip and one sync, through any member.

    Only the coordinator replicates the value.
    """
    monkeypatch.setattr(committer, "DISK_LATENCY_S", (0.0, 0.0))
    paths = count_paths(monkeypatch)

    async def scenario(simulation: Simulation) -> None:
        hosts = await slow_voters(simulation, one_way_s)
        assert await syncs_per_write(hosts[:members], one_way_s) == 1
        await simulation.until(lambda: len({host.digest for host in hosts}) == 1, "all to hold the values")

    simulate(1, tmp_path, scenario)

    assert paths["its values arrive"] == paths["an outcome is held back"] >= 2 * WRITES


def test_voters_supply_the_values_of_a_coordinator_that_has_crashed(tmp_path, monkeypatch):
    """The coordinator announces a commit and dies before its own sync. Reads and replicas still get the value."""
    paths = count_paths(monkeypatch)

    async def scenario(simulation: Simulation) -> None:
        first, *others = await slow_voters(simulation, 0.0003)
        await first.ask(lambda ref: Put(ref, KEYSPACE, b"key", b"v"))
        await trio.sleep(ANNOUNCED_S)
        await first.kill()
        snapshot = await others[0].ask(lambda ref: QuorumRead(ref, ((KEYSPACE, b"key"),)))
        assert [current.value for current in snapshot.values.values()] == [b"v"]
        await simulation.until(lambda: paths["its values are taken from the record"] == 2, "the values")

    simulate(1, tmp_path, scenario)

    assert paths["a read returns a value that the replica lacks"] == 2


def test_new_primary_waits_for_the_values_of_an_announced_commit(tmp_path, monkeypatch):
    """The primary announces a commit and dies before its own sync. Its successor serves no older value.

    The voters' timers are lengthened, so that the failover is over before they take the value from their records.
    """
    patient = partial(Config, values_wait_s=2.5, expedite_s=2.5, in_doubt_s=3.0)
    monkeypatch.setattr("peernode.daemon.serve.Config", patient)
    monkeypatch.setattr(committer, "DISK_LATENCY_S", (0.0, 0.0))

    async def scenario(simulation: Simulation) -> None:
        hosts = await slow_voters(simulation, 0.0003, "primary")
        await hosts[0].ask(lambda ref: Put(ref, KEYSPACE, b"key", b"old"))
        await trio.sleep(1)
        keyspace = hosts[0].runtime.node.root_store.primary_keyspace_id(KEYSPACE)

        def serving() -> list[Host]:
            running = [host for host in hosts if host.is_up]
            return [
                host for host in running if host.runtime.core.components.primaries.failover.fence(keyspace)
            ]

        (primary,) = serving()
        await primary.ask(lambda ref: Put(ref, KEYSPACE, b"key", b"new"))
        await trio.sleep(ANNOUNCED_S)
        await primary.kill()
        await simulation.until(serving, "a new primary")
        (successor,) = serving()
        snapshot = await successor.ask(lambda ref: ReadFresh(ref, KEYSPACE, b"key", 0, 4000))
        assert [current.value for current in snapshot.values.values()] == [b"new"]

    simulate(1, tmp_path, scenario)
