"""Finds cycles in a transaction dependency graph, simplest kind of anomaly first.

An edge from A to B means that A must precede B:

- `ww`: B wrote the version after A's.
- `wr`: B read A's write.
- `rw`: B wrote the version after the one that A read.
- `rt`: A ended before B began.

A cycle rules out a serial order, and its edges classify it. Only `ww` is G0; with `wr`, G1c; with one `rw`,
G-single; with several, G2. A cycle that needs an `rt` edge gets the suffix `-realtime`: it is allowed under
serializability, but not under strict serializability.

The classes are from Adya, "Weak Consistency" (MIT 1999). The choice of cycles to search for follows Kingsbury and
Alvaro, "Elle" (VLDB 2020).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from typing import NamedTuple

STARTS_MAX = 32
"""How many start nodes of a strongly connected component are searched for the shortest cycle.

Any cycle proves the anomaly, but a short one is easier to read.
"""


class EdgeKind(StrEnum):
    WW = "ww"
    WR = "wr"
    RW = "rw"
    RT = "rt"


class Edge(NamedTuple):
    """A dependency: `before` must precede `after`. `evidence` holds the key and elements for the report."""

    before: int
    kind: EdgeKind
    after: int
    evidence: tuple[str, int, int] | None = None


Cycle = list[Edge]

LEVELS: tuple[tuple[tuple[EdgeKind, ...], bool], ...] = tuple(
    (kinds, is_single)
    for real_time in ((), (EdgeKind.RT,))
    for kinds, is_single in (
        ((EdgeKind.WW, *real_time), False),
        ((EdgeKind.WW, EdgeKind.WR, *real_time), False),
        ((EdgeKind.WW, EdgeKind.WR, *real_time), True),
        ((EdgeKind.WW, EdgeKind.WR, EdgeKind.RW, *real_time), False),
    )
)
"""The searches in order, as (allowed edge kinds, whether exactly one `rw` edge closes the cycle).

They find G0, G1c, G-single and G2, and then the real-time variant of each.
"""


class Graph:
    """A dependency graph whose nodes are transaction indexes."""

    def __init__(self) -> None:
        self._edges: dict[EdgeKind, dict[int, dict[int, Edge]]] = {kind: {} for kind in EdgeKind}

    def add(self, edge: Edge) -> None:
        """Add an edge, unless it is a self-loop or one of the same kind already connects the two transactions."""
        if edge.before != edge.after:
            self._edges[edge.kind].setdefault(edge.before, {}).setdefault(edge.after, edge)

    def cycles(self) -> Iterator[Cycle]:
        """Yield one cycle per search level and strongly connected component that has no reported cycle yet."""
        nodes = sorted({node for edges in self._edges.values() for node in edges})
        cyclic_nodes = sorted(node for scc in self._cyclic_components(nodes, tuple(EdgeKind)) for node in scc)
        reported: list[set[int]] = []
        for kinds, is_single in LEVELS:
            allowed = (*kinds, EdgeKind.RW) if is_single else kinds
            for scc in self._cyclic_components(cyclic_nodes, allowed):
                if any(cycle <= scc for cycle in reported):
                    continue
                cycle = self._single_rw_cycle(scc, kinds) if is_single else self._short_cycle(scc, kinds)
                if cycle is not None:
                    reported.append({edge.before for edge in cycle})
                    yield cycle

    def _cyclic_components(self, nodes: Iterable[int], kinds: tuple[EdgeKind, ...]) -> list[set[int]]:
        """Return the strongly connected components with more than one node. None of them has a serial order."""
        among = set(nodes)
        found = components(sorted(among), lambda node: self._successors(node, kinds, among))
        return sorted((set(component) for component in found if len(component) > 1), key=min)

    def _successors(self, node: int, kinds: tuple[EdgeKind, ...], among: set[int]) -> list[int]:
        return [after for kind in kinds for after in self._edges[kind].get(node, ()) if after in among]

    def _short_cycle(self, scc: set[int], kinds: tuple[EdgeKind, ...]) -> Cycle | None:
        starts = sorted(scc)[:STARTS_MAX]
        found = [self._path(start, start, scc, kinds) for start in starts]
        return min((cycle for cycle in found if cycle is not None), key=len, default=None)

    def _single_rw_cycle(self, scc: set[int], kinds: tuple[EdgeKind, ...]) -> Cycle | None:
        """Return a cycle of exactly one `rw` edge plus edges of `kinds`, or None if there is none."""
        reaches = self._reachability(scc, kinds)
        for before in sorted(scc):
            for after, edge in self._edges[EdgeKind.RW].get(before, {}).items():
                if after in scc and reaches(after, before):
                    path = self._path(after, before, scc, kinds)
                    assert path is not None
                    return [edge, *path]
        return None

    def _reachability(self, scc: set[int], kinds: tuple[EdgeKind, ...]) -> Callable[[int, int], bool]:
        """Return a reachability predicate, precomputed as one bitset per strongly connected component."""
        found = components(sorted(scc), lambda node: self._successors(node, kinds, scc))
        component_of = {node: number for number, component in enumerate(found) for node in component}
        reached: list[int] = []
        for number, component in enumerate(found):
            bits = 1 << number
            for node in component:
                for after in self._successors(node, kinds, scc):
                    if component_of[after] != number:
                        bits |= reached[component_of[after]]
            reached.append(bits)
        return lambda before, after: bool(reached[component_of[before]] >> component_of[after] & 1)

    def _path(self, start: int, goal: int, among: set[int], kinds: tuple[EdgeKind, ...]) -> Cycle | None:
        """Return a shortest non-empty path from `start` to `goal`, or None if there is none."""
        came_by: dict[int, Edge] = {}
        queue = deque([start])
        while queue and goal not in came_by:
            node = queue.popleft()
            for kind in kinds:
                for after, edge in self._edges[kind].get(node, {}).items():
                    if after in among and after not in came_by:
                        came_by[after] = edge
                        queue.append(after)
        if goal not in came_by:
            return None
        path = [came_by[goal]]
        while path[-1].before != start:
            path.append(came_by[path[-1].before])
        return path[::-1]


def anomaly_name(cycle: Cycle) -> str:
    """Return the name of the anomaly that `cycle` demonstrates, such as `G1c`."""
    kinds = [edge.kind for edge in cycle]
    match kinds.count(EdgeKind.RW):
        case 0:
            name = "G1c" if EdgeKind.WR in kinds else "G0"
        case 1:
            name = "G-single"
        case _:
            name = "G2"
    return f"{name}-realtime" if EdgeKind.RT in kinds else name


def components(nodes: Iterable[int], successors: Callable[[int], list[int]]) -> list[list[int]]:
    """Return the strongly connected components in reverse topological order.

    This is an iterative version of Tarjan's algorithm (SIAM J. Comput. 1972).
    """
    number: dict[int, int] = {}
    low: dict[int, int] = {}
    path: list[int] = []
    on_path: set[int] = set()
    found: list[list[int]] = []

    def enter(node: int) -> tuple[int, Iterator[int]]:
        number[node] = low[node] = len(number)
        path.append(node)
        on_path.add(node)
        return node, iter(successors(node))

    for root in nodes:
        calls = [enter(root)] if root not in number else []
        while calls:
            node, rest = calls[-1]
            for after in rest:
                if after not in number:
                    calls.append(enter(after))
                    break
                if after in on_path:
                    low[node] = min(low[node], number[after])
            else:
                calls.pop()
                if calls:
                    low[calls[-1][0]] = min(low[calls[-1][0]], low[node])
                if low[node] == number[node]:
                    found.append([path.pop()])
                    while found[-1][-1] != node:
                        found[-1].append(path.pop())
                    on_path.difference_update(found[-1])
    return found
