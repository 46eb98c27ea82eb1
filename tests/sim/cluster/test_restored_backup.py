"""Tests a node restored from a backup whose only reachable peer has also missed all writes since that backup."""

import pytest

from peernode.protocol.inputs import Put
from peernode.protocol.recovery.write_gate import STORE_ID_META_KEY

from .hosts import Host, Plan
from .scenarios.membership import start_cluster
from .scripted import resume_snapshot
from .simulation import Swarm


def write(swarm: Swarm, host: Host, prefix: str, keys: int = 5, **options) -> None:
    puts = [Put(lambda _: None, "default", f"{prefix}/{it}".encode(), b"v", **options) for it in range(keys)]
    swarm.handle(host, *puts)
    swarm.advance(1.0)


@pytest.mark.long(except_for=["restored-5-False-False"])
@pytest.mark.parametrize(
    ("place", "late", "in_memory", "reuses"),
    [
        (b"restored", 5, False, False),
        (b"here", 5, False, False),
        (b"here", 5, True, False),
        (b"here", 3, False, True),
        (b"here", 5, False, True),
        (b"here", 5, True, True),
    ],
)
def test_writes_before_and_after_a_restore_reach_all_nodes(
    place: bytes, late: int, in_memory: bool, reuses: bool
) -> None:
    """No write is lost when a node is restored while its only peer is too stale to detect the rollback.

    The node reuses no sequence number that the third node holds, unless the snapshot includes its process. A
    rollback of the whole disk is detected when the third node returns. That node knows higher sequence numbers or, if
    equally many were reused, holds different entries under them.
    """
    swarm = Swarm(1, Plan(nodes=3))
    n1, n2, n3 = swarm.hosts.values()
    n1.data_dir_id = b"here"
    start_cluster(swarm)
    write(swarm, n1, "early", in_memory=in_memory)
    backup, backup_id = n1.disk.copy(), n1.disk.get_meta(STORE_ID_META_KEY)
    swarm.crash(n2)
    write(swarm, n1, "forgotten")

    swarm.crash(n1)
    swarm.crash(n3)
    n1.disk, n1.data_dir_id = backup, place
    swarm.checks.restored(n1, reuses=reuses)
    swarm.boot(n2)
    (resume_snapshot if reuses else Swarm.boot)(swarm, n1)
    swarm.advance(3.0)
    write(swarm, n1, "late", late)
    swarm.boot(n3)
    swarm.advance(5.0)
    for host in (n1, n2, n3):
        prefixes = {key.split(b"/")[0] for _, key in host.disk.entries}
        assert (prefixes, len(host.disk.entries)) == ({b"early", b"forgotten", b"late"}, 10 + late)
    assert n1.node is not None
    assert n1.node.components.write_gate.is_confirmed
    assert n1.disk.get_meta(STORE_ID_META_KEY) != backup_id
