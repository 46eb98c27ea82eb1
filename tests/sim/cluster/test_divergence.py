"""Tests that nodes detect and repair a silently lost or altered row, which version vectors do not reveal."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from peernode.protocol.core.rows import Entry
from peernode.protocol.gc.digest_scrub import Scrubber
from peernode.protocol.inputs import Delete, Put
from peernode.protocol.types import FullKey

from .divergence_checks import DETECTION_S, REPAIR_S, detects_divergence
from .fakes import Disk
from .hosts import Plan
from .scenarios.membership import start_cluster
from .simulation import Swarm


def entry(disk: Disk, key: bytes) -> Entry | None:
    return disk.get(*full_key_of(disk, key))


def full_key_of(disk: Disk, key: bytes) -> FullKey:
    (full_key,) = (full_key for full_key in disk.entries if full_key[1] == key)
    return full_key


def lose(key: bytes) -> Callable[[Disk, Disk], None]:
    return lambda disk, _: disk.lose(full_key_of(disk, key))


def alter(key: bytes, **fields: object) -> Callable[[Disk, Disk], None]:
    return lambda disk, _: disk.apply((replace(disk.entries[full_key_of(disk, key)], **fields),))


def revert_row(disk: Disk, before: Disk) -> None:
    """Revert the key `overwritten` on `disk` to its older entry from the backup `before`."""
    disk.apply((before.entries[full_key_of(before, b"overwritten")],))


def populate(swarm: Swarm) -> Disk:
    """Start the cluster, and replicate a plain, an overwritten, a deleted and an expired key.

    Returns a copy of a disk from before the overwrite and the delete.
    """
    start_cluster(swarm)
    swarm.advance(1.0)
    first = next(iter(swarm.hosts.values()))
    for key in (b"plain", b"overwritten", b"deleted"):
        swarm.handle(first, Put(lambda _: None, "default", key, b"old"))
    swarm.handle(first, Put(lambda _: None, "default", b"expired", b"old", ttl_ms=100))
    swarm.advance(1.0)
    before = first.disk.copy()
    swarm.handle(first, Put(lambda _: None, "default", b"overwritten", b"new"))
    swarm.handle(first, Delete(lambda _: None, "default", b"deleted"))
    swarm.advance(1.0)
    return before


@pytest.mark.parametrize(
    ("harm", "key", "winner"),
    [
        (lose(b"plain"), b"plain", b"old"),
        (lose(b"deleted"), b"deleted", None),
        (revert_row, b"overwritten", b"new"),
        (alter(b"plain", value=b"a lower one"), b"plain", b"old"),
        (alter(b"plain", value=b"the higher one"), b"plain", b"the higher one"),
        (alter(b"deleted", value=b""), b"deleted", None),
        (alter(b"deleted", value=b"revived"), b"deleted", None),
        (alter(b"expired", expires_ms=0), b"expired", None),
    ],
    ids=["lost", "lost delete", "set back", "lower", "higher", "revived empty", "revived", "expires no more"],
)
def test_divergence_is_detected_and_repaired(
    harm: Callable[[Disk, Disk], None], key: bytes, winner: bytes | None
) -> None:
    """After one row is corrupted, the nodes detect the divergence and converge on the same entry.

    The later timestamp wins. With equal timestamps a delete wins, and then the entry that expires first.
    """
    swarm = Swarm(1, Plan(nodes=3))
    before = populate(swarm)
    _, corrupted, _ = hosts = tuple(swarm.hosts.values())
    swarm.crash(corrupted)
    harm(corrupted.disk, before)
    swarm.checks.altered(corrupted, full_key_of(before, key))
    swarm.boot(corrupted)
    swarm.until(lambda: sum(map(detects_divergence, hosts)) >= 2, DETECTION_S, "no two find the difference")
    swarm.advance(REPAIR_S)
    entries = [entry(host.disk, key) for host in hosts]
    assert entries[0] == entries[1] == entries[2] is not None
    assert entries[0] is not None
    live = entries[0].is_live_at(swarm.wall_ms_of(corrupted))
    assert (entries[0].value if live else None) == winner
    assert all(
        host.node is not None and all(host.node.components.divergence.divergent_peers.values())
        for host in hosts
    )


def test_stored_digests_suffice_for_a_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restarted nodes whose stored digests differ repair the difference without waiting for their scrubs."""
    swarm = Swarm(1, Plan(nodes=2))
    before = populate(swarm)
    _, damaged = hosts = tuple(swarm.hosts.values())
    for host in hosts:
        swarm.crash(host)
    damaged.disk.lose(full_key := full_key_of(before, b"plain"))
    swarm.checks.altered(damaged, full_key)
    swarm.boot(damaged)
    swarm.advance(1.0)
    swarm.crash(damaged)
    monkeypatch.setattr(Scrubber, "scrub_step", lambda *_: None)
    for host in hosts:
        swarm.boot(host)
    swarm.until(lambda: full_key in damaged.disk.entries, DETECTION_S + REPAIR_S, "the key is not repaired")
