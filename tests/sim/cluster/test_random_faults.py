"""Runs the cluster simulation under random faults for many seeds and sizes, and checks that it is deterministic."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from peernode.protocol import ttl_mover

from .fast_clocks import FastClocks
from .hosts import checkpoint_plan, wrong_clock_plan
from .simulation import Swarm

REGRESSIONS = (125, 405)
"""Seeds that found these bugs:

- Entries staged under one lineage (writer id) were announced under the next.
- A crash between joining and the first link left a member that knew no peers.

The schedule of a seed changes with the simulator, so these seeds remain only as a sample.
"""

ROOT = Path(__file__).parents[3]
PRINT_TRACE = "from tests.sim.cluster.simulation import Swarm; print(Swarm(7).run())"


@pytest.mark.seeds(40, sample=2, fast=1, pinned=REGRESSIONS)
def test_invariants_hold_under_faults(seed: int) -> None:
    """All invariants hold under crashes, partitions, link resets and full disks, and the replicas converge."""
    swarm = Swarm(seed)
    swarm.run()
    assert swarm.stats["acked"] > 0


@pytest.mark.seeds(8, sample=1)
def test_cluster_converges_with_one_wrong_clock(seed: int) -> None:
    """With any one node's clock up to 15 minutes ahead or behind, all nodes converge and agree on the time."""
    Swarm(seed, wrong_clock_plan(seed)).run()


@pytest.mark.seeds(40, sample=1)
def test_ttls_move_in_many_steps(seed: int, monkeypatch) -> None:
    """The invariants hold if each batch of moved TTLs has few entries, so that faults fall between the batches."""
    monkeypatch.setattr(ttl_mover, "TTL_MOVE_ROWS_MAX", 3)
    Swarm(seed, wrong_clock_plan(seed)).run()


@pytest.mark.seeds(300, sample=3, pinned=(141, 226))
def test_fast_clocks_never_take_over(seed: int) -> None:
    """While fast and drifting clocks are a minority, nodes keep the right time through crashes and partitions."""
    FastClocks(seed).run()


@pytest.mark.seeds(8, sample=1)
def test_invariants_hold_with_vector_checkpoints(seed: int) -> None:
    """The invariants hold under random faults when version vectors are compacted as early as possible.

    An origin moves into a vector checkpoint as soon as its node is dead or writes under a new lineage.
    """
    Swarm(seed, checkpoint_plan(seed)).run()


@pytest.mark.long
def test_the_same_seed_gives_the_same_trace() -> None:
    """A seed gives the same trace under different `PYTHONHASHSEED` values, so set order affects no decision."""
    traces = {trace_with_hash_seed(seed) for seed in ("1", "2")}
    assert len(traces) == 1


def trace_with_hash_seed(seed: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", PRINT_TRACE],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout
