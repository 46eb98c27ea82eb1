"""Tests of the four overlay rings, from which each member computes its neighbours independently."""

from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.membership.topology.rings import RINGS, Rings
from peernode.protocol.types import NodeId

NODES = [NodeId(bytes([n // 256, n % 256]) * 16) for n in range(1000)]


def rings_of(nodes: list[NodeId]) -> Rings:
    rings = Rings()
    for node in nodes:
        rings.add(node)
    return rings


def neighbours(rings: Rings, node: NodeId, dead: frozenset[NodeId] = frozenset()) -> frozenset[NodeId]:
    return rings.neighborhood(node, dead.__contains__).neighbors


def max_hops(graph: dict[NodeId, frozenset[NodeId]]) -> int | None:
    """Return the hops from the lowest node id to the farthest member, or None if the graph is disconnected."""
    start = min(graph)
    reached, edge, steps = {start}, {start}, 0
    while edge:
        edge = {other for node in edge for other in graph[node]} - reached
        reached |= edge
        steps += bool(edge)
    return steps if len(reached) == len(graph) else None


@given(st.sets(st.sampled_from(NODES), min_size=1, max_size=120), st.sets(st.sampled_from(NODES)))
def test_neighbours_are_mutual_and_connected(members: set[NodeId], gone: set[NodeId]) -> None:
    """For any set of live members, the neighbour graph is symmetric and connected, with degree at most 8."""
    rings, dead = rings_of(sorted(members)), frozenset(gone & members)
    graph = {node: neighbours(rings, node, dead) for node in members - dead}
    assert all(node in graph[other] for node, others in graph.items() for other in others)
    assert all(len(others) <= 2 * RINGS and node not in others for node, others in graph.items())
    assert not graph or max_hops(graph) is not None


def test_thousand_members_are_few_hops_apart() -> None:
    """With 8 links per member, gossip reaches a thousand members in at most 6 hops."""
    rings = rings_of(NODES)
    steps = max_hops({node: neighbours(rings, node) for node in NODES})
    assert steps is not None
    assert steps <= 6


def test_dead_member_is_observed_by_its_live_neighbours() -> None:
    """The live members that skip a dead member on the rings are exactly that member's own neighbours."""
    rings, dead = rings_of(NODES), frozenset(NODES[::3])
    gone = NODES[300]
    passing = {node for node in NODES if gone in rings.neighborhood(node, dead.__contains__).skipped}
    assert passing - dead == neighbours(rings, gone, dead)


def test_removed_member_has_no_ring_position() -> None:
    """The rings depend only on the current members, not on the order of joins and leaves."""
    rings = rings_of(NODES)
    for node in NODES[100:]:
        rings.discard(node)
    few = rings_of(NODES[:100])
    assert [neighbours(rings, node) for node in NODES] == [neighbours(few, node) for node in NODES]
