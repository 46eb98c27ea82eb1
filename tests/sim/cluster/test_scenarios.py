"""Runs every scenario (also called a drill) in scenarios/ at each cluster size that it applies to."""

import pytest

from .hosts import Plan
from .scenarios.keyspaces import KEYSPACE_SCENARIOS
from .scenarios.membership import MEMBERSHIP_SCENARIOS, Scenario
from .scenarios.primaries import PRIMARY_SCENARIOS
from .scenarios.stalls import STALL_SCENARIOS
from .simulation import Swarm

SCENARIOS_AND_SIZES = [
    (drill, nodes)
    for drill, sizes in (
        MEMBERSHIP_SCENARIOS | STALL_SCENARIOS | KEYSPACE_SCENARIOS | PRIMARY_SCENARIOS
    ).items()
    for nodes in sizes
]


@pytest.mark.parametrize(
    ("drill", "nodes"),
    SCENARIOS_AND_SIZES,
    ids=[f"{drill.__name__}-{nodes}" for drill, nodes in SCENARIOS_AND_SIZES],
)
@pytest.mark.long
@pytest.mark.seeds(2, sample=1)
def test_scenario(drill: Scenario, nodes: int, seed: int) -> None:
    """Each scenario has the outcome that its docstring describes."""
    drill(Swarm(seed, Plan(nodes=nodes, faults_s=0, tells_acks=seed % 2 == 0)))
