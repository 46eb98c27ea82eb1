"""Tests of members with a network profile under standing faults, on whole daemons in virtual time."""

from collections import Counter
from pathlib import Path

import pytest
import trio

from peernode.protocol.antientropy import push
from peernode.protocol.inputs import CreateKeyspace, Delete
from peernode.protocol.network_profile import Network

from ..mutation import wrap
from ..quiet.simulation import PACKET_BYTES
from .idle_clusters import PLACEMENT, ask, put_in_shard, replica_of
from .network import Direction, SimSocket
from .profiled_clusters import fill_disks, start_cluster
from .simulation import Host, Simulation, simulate


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the IP bytes that each host sends and receives."""
    counts = Counter[str]()

    def send(original, direction: Direction, chunk: bytes | None) -> int:
        size = original(direction, chunk)
        counts.update(dict.fromkeys((direction.sender, direction.receiver), size + PACKET_BYTES))
        return size

    wrap(monkeypatch, Direction, "send", send)
    return counts


async def megabytes_a_day(traffic: Counter[str], host: Host, for_s: float) -> float:
    traffic.clear()
    await trio.sleep(for_s)
    return traffic[host.ip] / for_s * 0.0864


@pytest.mark.parametrize(("profiles", "has_reserve"), [("lan lan metered", False), ("metered lan lan", True)])
def test_cluster_with_a_full_disk_becomes_quiet(
    tmp_path, monkeypatch, traffic, profiles, has_reserve
) -> None:
    """A member that is behind on a full disk costs a metered member little, and catches up once it has space."""
    fill_disks(monkeypatch, full := set(), has_reserve=has_reserve)

    async def scenario(simulation: Simulation) -> None:
        hosts = await start_cluster(simulation, profiles)
        metered = next(it for it in hosts if it.profile is Network.METERED)
        full.add(hosts[-1].ip)
        for number in range(20):
            await hosts[1].put(b"%d" % number, bytes(1000))
        await trio.sleep(30)
        assert hosts[-1].digest != hosts[1].digest
        assert await megabytes_a_day(traffic, metered, 120) <= 5
        full.clear()
        hosts[-1].runtime.disk.report()  # the periodic check is a part of the client API
        assert await simulation.until(lambda: hosts[-1].digest == hosts[1].digest, "the catch-up") <= 3

    simulate(1, tmp_path, scenario)


def test_quiet_full_disk_fetches_a_missed_delete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that has stopped pulling starts again for a new write, because a tombstone gains it space."""
    fill_disks(monkeypatch, full := set(), has_reserve=True)

    async def scenario(simulation: Simulation) -> None:
        writer, host = await start_cluster(simulation, "lan lan")
        await writer.put(b"old", b"1")
        await trio.sleep(1)
        full.add(host.ip)
        await writer.put(b"new", b"1")
        await trio.sleep(20)
        monkeypatch.setattr(push, "batch_fits", lambda *_: False)  # as for a batch that also has values
        before = host.digest
        await ask(writer, lambda ref: Delete(ref, "default", b"old"))
        assert await simulation.until(lambda: host.digest != before, "the delete") <= 3

    simulate(1, tmp_path, scenario)


def test_idle_shard_catches_up_with_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard replica that has gone to sleep on a full disk does not wait for its next idle tick."""
    fill_disks(monkeypatch, full := set(), has_reserve=True)

    async def scenario(simulation: Simulation) -> None:
        hosts = await start_cluster(simulation, "lan lan lan")
        await ask(hosts[0], lambda ref: CreateKeyspace(ref, "big", "lww", placement=PLACEMENT))
        await trio.sleep(10)
        full.add(hosts[2].ip)
        await put_in_shard(hosts[0])
        await trio.sleep(65)
        digests = replica_of(hosts[2]).components.replica.digests
        assert not digests.durable.keys
        full.clear()
        hosts[2].runtime.disk.report()
        assert await simulation.until(lambda: digests.durable.keys == 1, "the catch-up") <= 3

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("profiles", ["lan metered", "metered lan", "lan wan"])
def test_restarted_node_connects_over_a_slow_link(tmp_path, monkeypatch, profiles) -> None:
    """A site links to its hub and stays linked, whichever of the two has the profile."""

    async def scenario(simulation: Simulation) -> None:
        hub, site = await start_cluster(simulation, profiles)
        await site.kill()
        simulation.network.behind_nat.add(site.ip)
        slow_down(simulation, monkeypatch, 1.7)
        site.launch()
        await hub.put(b"key", b"1")
        await simulation.until(lambda: site.is_ready and site.digest == hub.digest, "the write")
        links = set(site.runtime.links.by_id)
        await trio.sleep(60)
        assert site.runtime.links.by_id.keys() == links
        assert hub.state_of(site) == site.state_of(hub) == "alive"

    simulate(1, tmp_path, scenario)


def slow_down(simulation: Simulation, monkeypatch: pytest.MonkeyPatch, round_trip_s: float) -> None:
    async def connect(original, sock: SimSocket, address) -> None:
        await trio.sleep(round_trip_s / 2)  # the simulated connect takes only one way
        await original(sock, address)

    simulation.network.latency_s = (round_trip_s / 2, round_trip_s / 2)
    wrap(monkeypatch, SimSocket, "connect", connect)


def test_metered_node_joins_over_a_slow_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new node redeems its ticket at a round trip of 1.7 s, and reaches a site through the relay."""

    async def scenario(simulation: Simulation) -> None:
        hub, other = await start_cluster(simulation, "lan metered")
        site = simulation.host("site")
        site.profile = Network.METERED
        simulation.network.behind_nat |= {site.ip, other.ip}
        slow_down(simulation, monkeypatch, 1.7)
        site.launch(await hub.ticket(uses=1))
        await simulation.until(lambda: site.is_ready, "the join")
        await trio.sleep(60)
        membership = site.runtime.core.components.membership
        await simulation.until(
            lambda: membership.link_to(other.runtime.keys.node_id) is not None, "a relayed link"
        )

    simulate(1, tmp_path, scenario)


@pytest.mark.long
def test_address_of_another_cluster_is_dialed_rarely(tmp_path, traffic) -> None:
    """A metered site whose hub's address now belongs to another cluster pays little, and finds the hub's return."""

    async def scenario(simulation: Simulation) -> None:
        hub, site = await start_cluster(simulation, "lan metered")
        await site.kill()
        await hub.kill()
        foreigner = simulation.host("foreigner")
        foreigner.ip, site.seeds = hub.ip, (f"{hub.ip}:7755",)
        simulation.network.behind_nat.add(site.ip)
        await foreigner.start()
        site.launch()
        await trio.sleep(600)
        assert 0 < await megabytes_a_day(traffic, site, 600) <= 3
        await foreigner.kill()
        await hub.start()
        await trio.sleep(400)
        assert hub.state_of(site) == "alive"

    simulate(1, tmp_path, scenario)
