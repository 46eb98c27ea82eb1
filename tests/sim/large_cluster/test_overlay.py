"""Runs the large-cluster scenarios at sizes that are above the full-mesh limit but small enough for CI."""

import pytest

from . import sharding
from .scenarios import SCENARIOS


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    ["join", "crash", "split", "split30%", "leave", "traffic", "broadcast", "collapse", "remnant", "restart"],
)
def test_scenario_passes_above_the_mesh_limit(name: str) -> None:
    """Each scenario's guarantees hold with 28 members and a full-mesh limit of 14."""
    outcome = SCENARIOS[name](1, 28)
    assert not outcome.violations, str(outcome)


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_passes_at_scale(name: str) -> None:
    """Each scenario's guarantees hold with 80 members, which is more than a heartbeat can report on."""
    outcome = SCENARIOS[name](1, 80)
    assert not outcome.violations, str(outcome)


@pytest.mark.long
def test_shards_move_at_scale() -> None:
    """The replicas of shards follow joins and deaths among 80 members."""
    outcome = sharding.moves(1, 80)
    assert not outcome.violations, str(outcome)


@pytest.mark.long
def test_cluster_switches_between_mesh_and_overlay() -> None:
    """A cluster switches from a full mesh to the partial overlay and back without declaring any node dead."""
    outcome = SCENARIOS["grow"](1, 14)
    assert not outcome.violations, str(outcome)


@pytest.mark.long
def test_shards_move_above_the_mesh_limit() -> None:
    """Replicas follow a join and a death without a full mesh, and every write ends up on exactly three disks."""
    outcome = sharding.moves(1, 14)
    assert not outcome.violations, str(outcome)


def test_replica_links_are_exempt_from_the_link_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """All replicas of a shard stay connected, even if a node may keep only one temporary link."""
    monkeypatch.setattr("peernode.protocol.membership.topology.overlay.NEEDED_LINKS_MAX", 1)
    cluster = sharding.ShardedCluster(1, 14, shards=28)
    cluster.advance(2.0)
    claims = [machine.node.components.conditions.shards for machine in cluster.live]
    assert cluster.until(lambda: not any(it._campaigns for it in claims), 20, 0.5) is not None, (
        "each asks all members"
    )
    links_opened = cluster.stats["links"]
    cluster.advance(2.0)
    replicas = [it for machine in cluster.live for it in sharding.shards_of(machine).replicas.values()]
    assert {len(replica.peers.connected) for replica in replicas} == {2}
    assert cluster.stats["links"] == links_opened


@pytest.mark.long
def test_repeatedly_paused_node_is_not_declared_dead() -> None:
    """A node that repeatedly pauses for a short time is not declared dead."""
    outcome = SCENARIOS["stall"](1, 12)
    assert not outcome.violations, str(outcome)
