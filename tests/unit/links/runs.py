"""Starts runs of a node, and links them."""

from random import Random

from msgspec.structs import replace

from peernode.protocol.core.rows import MetaRow
from peernode.protocol.recovery.write_gate import RUN_META_KEY, RunIdentity, next_identity
from peernode.protocol.replica.version_vector import LINEAGE_META_KEY

from ...sim.cluster.fakes import Disk
from ..fixtures.node import EPOCH_MS, Peer, Rig

RUN, LINEAGE = 5, 1


def linked(*peers: Peer) -> Rig:
    disk = Disk()
    disk.apply((meta_row(RUN_META_KEY, RUN - 1), meta_row(LINEAGE_META_KEY, LINEAGE)))
    identity = replace(start_run(disk, EPOCH_MS), run=RUN)
    disk.apply((meta_row(RUN_META_KEY, RUN),))
    rig = Rig(disk=disk, identity=identity).start()
    for peer in peers:
        rig.join(peer)
    return rig


def meta_row(name: str, number: int) -> MetaRow:
    return MetaRow(name, number.to_bytes(8, "big"))


def start_run(disk: Disk, wall_ms: int) -> RunIdentity:
    identity, rows = next_identity(disk, wall_ms, Random(1))
    disk.apply(rows)
    return identity
