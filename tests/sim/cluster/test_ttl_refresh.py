"""Simulation tests that a login session deleted on one node stays deleted while other nodes refresh its TTL."""

from random import Random

import pytest

from peernode.protocol.inputs import Delete, Put, Touch
from peernode.protocol.node import Node
from peernode.protocol.outcomes import Written
from peernode.protocol.replica import merge

from ..mutation import Seeded, caught_by, mutants_of
from .hosts import Plan
from .simulation import Swarm

INTERVAL_S = 0.02
TTL_MS = 3_600_000
KEY = b"session"


class SessionClients:
    """Clients that create, refresh and delete one login session key on random nodes."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm, self._random = swarm, Random(f"sessions {swarm.seed}")
        self.refreshes = 0
        swarm.at(1.0, self._act)

    def _act(self) -> None:
        hosts = [it for it in self._swarm.hosts.values() if it.node is not None and not it.is_paused]
        if hosts and self._swarm.now < self._swarm.plan.faults_s:
            self._swarm.handle(self._random.choice(hosts), self._request())
        self._swarm.at(INTERVAL_S, self._act)

    def _request(self) -> Put | Delete | Touch:
        kind = self._random.random()
        if kind < 0.1:
            return Delete(self._on_response, "default", KEY)
        if kind < 0.2:
            return Put(self._on_response, "default", KEY, b"", TTL_MS)
        return Touch(self._on_response, "default", KEY, TTL_MS)

    def _on_response(self, outcome: object) -> None:
        self.refreshes += isinstance(outcome, Written) and outcome.entry.refreshes > 0


def run_seed(seed: int) -> None:
    rare_s = 1e9
    plan = Plan(nodes=3, faults_s=10, quiet_s=8, writes_per_s=2, full_every_s=rare_s, restore_every_s=rare_s)
    swarm = Swarm(seed, plan, Node)
    sessions = SessionClients(swarm)
    swarm.run()  # checks that each node holds every entry that it covers, or one of higher rank (S2)
    assert sessions.refreshes > 10


def test_ttl_refresh_never_wins_against_a_later_write() -> None:
    """A TTL refresh of an old value never overrides a later set or delete, under crashes, partitions and pauses."""
    for seed in range(6):
        run_seed(seed)


@caught_by(Seeded(run_seed, range(20)), "S2")
def orders_by_timestamp_alone(patch):
    """Entries are ordered by timestamp alone, so that a TTL refresh can undo a delete."""
    patch.setattr(merge, "outranks", lambda entry, other: entry.version > other.version)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The checks catch a TTL refresh that wins against a later write."""
    mutant.assert_caught()
