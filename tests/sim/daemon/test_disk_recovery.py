"""A node finds out by itself that its disk accepts commits again, on whole daemons in virtual time."""

import pytest
import trio

from peernode.admin.diagnostics import voter_availability
from peernode.limits import DISK_ALERT_S
from peernode.protocol.inputs import Put
from peernode.runtime.disk_health import DiskHealth, DiskSpace

from ...root_api import root_api
from .network import HOST
from .profiled_clusters import GIB, fill_disks, start_cluster
from .simulation import simulate


@pytest.mark.parametrize(("is_quota", "recovery_s"), [(False, 2), (True, DISK_ALERT_S + 2)])
def test_disk_stops_counting_as_full_without_a_client_write(
    tmp_path, monkeypatch, is_quota, recovery_s
) -> None:
    """The reason for which `/readyz` and `health` fail lasts as long as commits fail, and then ends."""
    fill_disks(monkeypatch, full := set(), has_reserve=False)
    if is_quota:
        monkeypatch.setattr(DiskHealth, "space", lambda _: DiskSpace(GIB, GIB))

    async def scenario(simulation) -> None:
        (host,) = await start_cluster(simulation, "lan")
        HOST.set(host.ip)
        voter_availability.start(root_api(host.runtime))
        full.add(host.ip)
        assert (await host.ask(lambda ref: Put(ref, "default", b"key", b"1"))).code == "storage_full"
        for _ in range(round(2.5 * DISK_ALERT_S)):
            await trio.sleep(1)
            assert host.runtime.disk.measure().full_reason == "disk full"
        full.clear()
        await trio.sleep(recovery_s)
        assert host.runtime.disk.measure().full_reason == ""

    simulate(1, tmp_path, scenario)
