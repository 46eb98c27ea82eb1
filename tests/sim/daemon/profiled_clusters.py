"""Starts simulated daemons with network profiles, and fills their disks."""

import pytest
import trio

from peernode.protocol.network_profile import Network
from peernode.runtime.disk_health import DiskHealth, DiskSpace
from peernode.store.committer import CommitFailed, CommitGroup

from ..mutation import wrap
from .network import HOST
from .simulation import Host, Simulation

GIB = 1 << 30


async def start_cluster(simulation: Simulation, profiles: str) -> list[Host]:
    hosts = [simulation.host(f"n{number}") for number, _ in enumerate(profiles.split())]
    for host, profile in zip(hosts, profiles.split(), strict=True):
        host.profile = Network(profile)
        await host.start(None if host is hosts[0] else await hosts[0].ticket(uses=1))
    await trio.sleep(10)
    return hosts


def fill_disks(monkeypatch: pytest.MonkeyPatch, full: set[str], *, has_reserve: bool) -> None:
    """Make commits fail on the hosts whose addresses are in `full`. A reserve takes those without user data."""

    def commit(original, group: CommitGroup, pipeline):
        fits = has_reserve and not group._changes.adds_user_data()
        return CommitFailed("disk full") if HOST.get() in full and not fits else original(group, pipeline)

    wrap(monkeypatch, CommitGroup, "commit", commit)
    monkeypatch.setattr(DiskHealth, "space", lambda _: DiskSpace(GIB, 0 if HOST.get("") in full else GIB))
