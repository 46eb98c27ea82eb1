"""Checks that the simulator's membership scenarios can run on real processes.

`python -m tests.soak.membership_scenarios` runs all of them.
"""

from ...sim.cluster.scenarios.membership import killed_one_by_one
from ...soak.membership_scenarios import run_scenario
from ...waiting import DEADLINE_S
from ..harness.clusters import Cluster


def test_simulator_scenario_runs_on_real_processes(cluster: Cluster) -> None:
    """When the nodes of a three-node cluster are killed one by one, all survivors declare each dead."""
    run_scenario(killed_one_by_one, cluster, 3, slack_s=DEADLINE_S)
