"""Tests a machine without a clock battery, which boots with an old date until a time service corrects it."""

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import Delete, Put, Tick
from peernode.protocol.limits import TOMBSTONE_AGE_S

from .hosts import Plan
from .scenarios.membership import start_cluster
from .scripted import ScriptedCluster
from .simulation import Swarm

YEAR_MS = 365 * 24 * 3600 * 1000
KEYS = [b"%d" % number for number in range(10)]


def test_node_with_reset_clock_does_not_resurrect_old_values() -> None:
    """Overwrites and deletes that a node missed survive on both nodes when it boots with its clock
    50 years behind.
    """
    swarm = Swarm(8, Plan(nodes=2))
    start_cluster(swarm)
    n1, n2 = swarm.hosts.values()
    swarm.advance(1.0)
    swarm.handle(n2, *(Put(lambda _: None, "default", key, b"old") for key in KEYS))
    swarm.advance(1.0)
    swarm.crash(n2, power=False)
    swarm.advance(5.0)
    swarm.handle(n1, *(Put(lambda _: None, "default", key, b"new") for key in KEYS[:5]))
    swarm.handle(n1, *(Delete(lambda _: None, "default", key) for key in KEYS[5:]))
    swarm.advance(1.0)

    n2.skew_ms = -50 * YEAR_MS
    swarm.boot(n2)
    swarm.advance(10.0)
    n2.skew_ms = 0
    swarm.advance(70.0)
    for host in (n1, n2):
        assert host.node is not None
        results = [host.node.queries.root_store.get("default", key, swarm.instant(host)) for key in KEYS]
        assert [it.value if isinstance(it, Entry) else it for it in results] == [b"new"] * 5 + [None] * 5


def test_a_value_that_is_being_purged_does_not_return_with_the_clock() -> None:
    """Cluster time jumps past an expiry and back during the value's purge. Watchers must not see it again."""
    cluster = ScriptedCluster(tombstone_age_s=TOMBSTONE_AGE_S, jump_ms=4000)
    host = cluster.nodes[0]
    cluster.put(host, ttl_ms=5000)
    cluster.advance(2)
    host.node.components.time.steps.holders.clear()  # as if the TTL were from an earlier run, so that it stays
    for step_ms in (4000, -4000):
        host.node.components.time._base_ms += step_ms
        cluster.handle(host, Tick())
    cluster.advance(1)
    assert cluster.value(host) is None
    cluster.watchers.at_quiet()
