"""Checks strict serializability by searching for a cycle in the dependency graph of all operations.

Versions give three kinds of edges: a write precedes its readers, the readers of a version precede the next write,
and the writes of a key are ordered. Real time adds a fourth: an operation precedes those that began after it ended.
A serial order exists unless the edges form a cycle.

To keep the number of edges low, points in time and versions are graph nodes too. For example, one node connects all
operations that ended by some time to all that began after it.
"""

from collections.abc import Hashable
from itertools import pairwise

import msgspec

from peernode.protocol.types import FullKey

Node = Hashable
Graph = dict[Node, list[Node]]


class Event(msgspec.Struct, frozen=True):
    """A committed transaction or a snapshot read, which a client observed between `began_s` and `ended_s`."""

    name: str
    began_s: float
    ended_s: float
    reads: dict[FullKey, int]
    writes: dict[FullKey, int]


def find_cycle(events: list[Event]) -> list[Event] | None:
    """Return events that form a dependency cycle, or None if the history is strictly serializable."""
    graph: Graph = {}
    _add_times(graph, events)
    for full_key in sorted({full_key for event in events for full_key in (*event.reads, *event.writes)}):
        _add_versions(graph, events, full_key)
    cycle = _cycle_in(graph)
    return [events[node] for node in cycle if isinstance(node, int)] if cycle else None


def _add_times(graph: Graph, events: list[Event]) -> None:
    ends = sorted(
        (event.ended_s, index) for index, event in enumerate(events) if event.ended_s < float("inf")
    )
    begins = sorted((event.began_s, index) for index, event in enumerate(events))
    ended = 0
    for began_s, index in begins:
        while ended < len(ends) and ends[ended][0] < began_s:
            _add(graph, ends[ended][1], ("by", ended))
            if ended:
                _add(graph, ("by", ended - 1), ("by", ended))
            ended += 1
        if ended:
            _add(graph, ("by", ended - 1), index)


def _add_versions(graph: Graph, events: list[Event], full_key: FullKey) -> None:
    timestamps = sorted({0, *(event.writes[full_key] for event in events if full_key in event.writes)})
    following = dict(pairwise(timestamps))
    for timestamp, later in following.items():
        _add(graph, ("after", full_key, timestamp), ("before", full_key, later))
    for index, event in enumerate(events):
        written, seen = event.writes.get(full_key), event.reads.get(full_key)
        if written is not None:
            _add(graph, ("before", full_key, written), index)
            _add(graph, index, ("after", full_key, written))
        if seen is not None:
            _add(graph, ("after", full_key, seen), index)
            if seen in following and following[seen] != written:
                _add(graph, index, ("before", full_key, following[seen]))


def _add(graph: Graph, one: Node, other: Node) -> None:
    graph.setdefault(one, []).append(other)


def _cycle_in(graph: Graph) -> list[Node] | None:
    done: set[Node] = set()
    for start in graph:
        if start in done:
            continue
        path, on_path, stack = [start], {start}, [iter(graph[start])]
        while stack:
            step = next(stack[-1], None)
            if step is None:
                stack.pop()
                on_path.discard(path[-1])
                done.add(path.pop())
            elif step in on_path:
                return path[path.index(step) :]
            elif step not in done:
                path.append(step)
                on_path.add(step)
                stack.append(iter(graph.get(step, ())))
    return None
