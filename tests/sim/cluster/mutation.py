"""Turns the cluster simulator's random runs and drills into scenarios for mutants (see ../mutation.py)."""

from collections.abc import Callable

from ..mutation import Seeded
from .hosts import Plan, plan_of
from .simulation import Swarm


def random_faults(plan: Callable[[int], Plan] = plan_of) -> Seeded:
    return Seeded(lambda seed: Swarm(seed, plan(seed)).run(), range(40))


def drill(scenario: Callable[[Swarm], None], nodes: int, *first: int) -> Seeded:
    return Seeded(lambda seed: scenario(Swarm(seed, Plan(nodes=nodes, faults_s=0))), range(10), first)
