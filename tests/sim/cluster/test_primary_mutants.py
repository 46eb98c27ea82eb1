"""Mutants that the scenarios of scenarios/primaries.py must catch, each with the matching check."""

import pytest
from msgspec.structs import replace

from peernode.protocol.commit.messages import Prepare
from peernode.protocol.commit.voter import LocalVoter, NoVote
from peernode.protocol.core.turn import Turn
from peernode.protocol.features.primaries.failover import CatchUp, Failover
from peernode.protocol.keyspaces.primary_lease_record import LEASE_KEY

from ..mutation import caught_by, mutants_of
from .hosts import Host
from .mutation import drill
from .scenarios import primaries
from .simulation import Swarm


@caught_by(drill(primaries.old_primary_returns, 3, 1), "P3")
def restart_forgets_fence(patch):
    """Voters forget the primary's fencing token when they restart."""
    boot = Swarm.boot

    def forget_and_boot(swarm: Swarm, host: Host, *seeds: str) -> None:
        for full_key in [
            full_key for full_key in host.disk.entries if full_key[0] and full_key[1] == LEASE_KEY
        ]:
            host.disk.lose(full_key)
            swarm.checks.altered(host, full_key)
            swarm.checks.may_differ = True
        boot(swarm, host, *seeds)

    patch.setattr(Swarm, "boot", forget_and_boot)


@caught_by(drill(primaries.old_primary_returns, 3), "P1")
def voter_ignores_fence(patch):
    """A voter ignores the fencing token, and accepts writes from any former primary."""
    judge = LocalVoter._check_prepare

    def judge_the_rest(voter: LocalVoter, turn: Turn, step: Prepare, index: int) -> NoVote | None:
        ops = [[op for op in some if op.key != LEASE_KEY or op.writes] for some in step.ops]
        return judge(voter, turn, replace(step, ops=ops), index)

    patch.setattr(LocalVoter, "_check_prepare", judge_the_rest)


@caught_by(drill(primaries.lagging_node_takes_over, 3), "P3")
def primary_serves_before_catch_up(patch):
    """A new primary serves before it has caught up with a majority of the voters."""

    def serve(failover: Failover, turn: Turn, catch_up: CatchUp) -> bool:
        failover._catch_ups.pop(catch_up.voter_group[0], None)
        failover._serving_fences[catch_up.voter_group[0]] = catch_up.fence
        return True

    patch.setattr(Failover, "_try_serve", serve)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each failover mutant violates its invariant."""
    mutant.assert_caught()
