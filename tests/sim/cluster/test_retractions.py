"""Retractions hold for any number of lineages and repairs, and each costs one re-fetch from each peer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from peernode.protocol.antientropy.refetches import CompletedRefetches
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.limits import RETRACTIONS_MAX, TOMBSTONE_AGE_S
from peernode.protocol.replica.retractions import Retractions
from peernode.protocol.versions import PROTOCOL_MAX

from ..mutation import caught_by, mutants_of, noop, scripts_of, wrap
from .checks import require
from .hosts import Host
from .scripted import ScriptedCluster

HOUR_MS = 3_600_000
RESTARTS = RETRACTIONS_MAX + 2


class Script(ScriptedCluster):
    def __init__(self) -> None:
        super().__init__(protocol=PROTOCOL_MAX, tombstone_age_s=TOMBSTONE_AGE_S, steps_max=10**6)

    def restart(self, *hosts: Host, skew_ms: int = 0) -> None:
        for host in hosts:
            self.crash(host, power=False)
        for host in hosts:
            host.skew_ms = skew_ms
            self.boot(host)
        self.advance(3)

    def write(self, host: Host, key: bytes, value: bytes) -> None:
        self.put(host, key, value, ttl_ms=None)
        self.advance(0.5)

    def write_in_many_lineages(self, host: Host, skew_ms: int) -> list[bytes]:
        """Restart a node while a member is away, and write a key each time. Return the keys."""
        keys = [b"%d/%d" % (host.boot_count, number) for number in range(RESTARTS)]
        for key in keys:
            self.restart(host, skew_ms=skew_ms)
            self.write(host, key, b"old")
        return keys

    def repair(self, host: Host) -> None:
        """Let a node write alone with a fast clock, and return."""
        self.isolate(host)
        self.restart(host, skew_ms=HOUR_MS)
        self.write(host, b"early", b"v")
        self.restart(host)
        self.heal()
        self.advance(5)

    def require_values(self, keys: list[bytes], value: bytes) -> None:
        wrong = {key: shown for key in keys if (shown := self.visible_values(key)) != {value}}
        require(not wrong, f"lost: an acknowledged write has lost against an older one: {wrong}")


@contextmanager
def recorded_refetches() -> Iterator[list[int]]:
    """Yield a list that receives the `refetch_above` of each re-fetch that any node serves."""
    served: list[int] = []

    def start_session(original, sender, link, pull) -> None:
        served.extend(filter(None, [pull.refetch_above]))
        original(sender, link, pull)

    with pytest.MonkeyPatch.context() as patch:
        wrap(patch, SyncSender, "_start_session", start_session)
        yield served


def author_restarts_often() -> None:
    """Two members follow a fast clock while the third is away, and one of them restarts before each write."""
    cluster = Script()
    author, follower, away = cluster.nodes
    cluster.crash(away)
    cluster.restart(author, follower, skew_ms=HOUR_MS)
    keys = cluster.write_in_many_lineages(author, HOUR_MS)
    cluster.boot(away)
    cluster.restart(*cluster.nodes)
    cluster.advance(5)
    for key in keys:
        cluster.write(away, key, b"new")
    cluster.require_values(keys, b"new")
    cluster.restart(*cluster.nodes)
    cluster.require_values(keys, b"new")


def member_misses_two_repairs() -> None:
    """A member holds an entry from the future, and returns after the author's record has ceased to retract it."""
    cluster = Script()
    author, other, away = cluster.nodes
    cluster.restart(*cluster.nodes, skew_ms=2 * HOUR_MS)
    cluster.write(author, b"key", b"old")
    cluster.crash(away)
    cluster.restart(author, other)
    cluster.advance(65)
    cluster.write(other, b"key", b"new")
    cluster.crash(other)
    cluster.write_in_many_lineages(author, HOUR_MS)
    cluster.boot(other)
    cluster.restart(author)
    cluster.advance(65)
    cluster.restart(author, other)
    away.skew_ms = 0
    cluster.boot(away)
    cluster.advance(10)
    cluster.require_values([b"key"], b"new")


def members_restart_after_repair() -> None:
    """Each node re-fetches once from each peer. After a second repair, it fetches only above the second cutoff."""
    cluster = Script()
    for _ in range(2):
        began = cluster.timestamp(0)
        with recorded_refetches() as served:
            cluster.repair(cluster.nodes[0])
        require(len(served) >= 6, "lost: a node has not re-fetched from each peer")
        require(min(served) > began, "traffic: a re-fetch has repeated that of an earlier repair")
        with recorded_refetches() as served:
            for host in cluster.nodes:
                cluster.restart(host)
            cluster.restart(*cluster.nodes)
        require(not served, f"traffic: restarts have caused {len(served)} re-fetches")


@caught_by(author_restarts_often, "C1|lost")
@caught_by(member_misses_two_repairs, "C1|lost")
def only_announced_retractions_count(patch):
    """A node knows only the retractions of each member's newest lineages."""
    patch.setattr(Retractions, "on_system_entry", noop)


@caught_by(members_restart_after_repair, "traffic")
def refetch_is_forgotten(patch):
    """A node does not remember from which peers it has re-fetched."""
    patch.setattr(CompletedRefetches, "record", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """No write loses against an older one, and nothing is re-fetched twice."""
    schedule()


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
