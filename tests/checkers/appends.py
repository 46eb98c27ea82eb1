"""Checks whether a history of list-append transactions is serializable, or strictly serializable.

The method is from Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations" (VLDB
2020). Elements are unique and never move, so the longest list read from a key gives its version order, and every
shorter read must be a prefix of it. Version orders yield dependency edges between transactions. A serial order
exists if and only if these edges form no cycle (see cycles.py).

A transaction is included if it is known to have committed: its outcome is ok, or it is unknown and one of its
elements was read. Omitting the other unknown transactions never rules out an order. Reads of failed and unknown
transactions are ignored.

These anomalies are not cycles, and are reported directly:

- `garbage`: an element that no transaction appended.
- `duplicate`: an element that occurs twice in a list.
- `G1a`: an element of a failed transaction (aborted read).
- `G1b`: a list that ends partway through another transaction's appends (intermediate read).
- `internal`: a read that contradicts its own transaction.
- `incompatible-order`: two reads of which neither is a prefix of the other, or a transaction's elements out of
  order.
- `lost`: an element that was acknowledged before a read that lacks it, and that is never read.

A read that is reported as an anomaly adds no edges. An empty result guarantees that a serial order exists.
"""

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from .cycles import Cycle, Edge, EdgeKind, Graph, anomaly_name
from .history import Append, Get, History, Operation, Outcome, Transaction


class Anomaly(msgspec.Struct, frozen=True):
    """An observation that no serial order explains. In `description`, T3 is the operation at index 3."""

    kind: str
    description: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.description}"


class ListRead(msgspec.Struct, frozen=True):
    """A list read by a successful transaction. Its first `length` elements precede the reader's own appends."""

    reader: int
    key: str
    elements: tuple[int, ...]
    length: int

    def __str__(self) -> str:
        return f"T{self.reader} read {self.key} = {format_list(self.elements)}"


def check_appends(history: History, *, is_strict: bool = True) -> list[Anomaly]:
    """Return the anomalies found in `history`. Real-time violations are included only if `is_strict`.

    Raises `TypeError` if an action is not a transaction, and `ValueError` if an element is appended to a key twice.
    """
    return list(AppendChecker(history, is_strict).anomalies())


class AppendChecker:
    """Checks one history. Transactions are identified by their index in the history."""

    def __init__(self, history: History, is_strict: bool) -> None:
        self.history, self.is_strict = history, is_strict
        self.writers: dict[str, dict[int, int]] = defaultdict(dict)
        """For each key and element, the transaction that appended the element."""
        self.appended: dict[tuple[int, str], list[int]] = defaultdict(list)
        """For each (transaction, key), the appended elements in order."""
        for txn, operation in enumerate(history):
            for step in steps_of(operation):
                if isinstance(step, Append):
                    if step.element in self.writers[step.key]:
                        raise ValueError(f"appended twice, so nothing can be told: {step.key} {step.element}")
                    self.writers[step.key][step.element] = txn
                    self.appended[txn, step.key].append(step.element)
        self.reported: set[tuple[str, str, int]] = set()
        self.versions: dict[str, tuple[int, ...]] = {}
        self.reads: dict[str, list[ListRead]] = defaultdict(list)
        """For each key, the reads without an anomaly. Each is a prefix of the key's version order."""
        self.observed: dict[str, set[int]] = defaultdict(set)

    def anomalies(self) -> Iterator[Anomaly]:
        by_key: dict[str, list[ListRead]] = defaultdict(list)
        for txn, operation in enumerate(self.history):
            if operation.outcome is Outcome.OK:
                for read in self._reads_of(txn):
                    if isinstance(read, Anomaly):
                        yield read
                    else:
                        by_key[read.key].append(read)
        for key in sorted(by_key):
            yield from self._versions_of(key, by_key[key])
        committed = self._committed()
        missing = {key: self._missing(key, committed) for key in sorted(self.writers)}
        for key in missing:
            yield from self._lost(key, missing[key])
        for cycle in self._graph(committed, missing).cycles():
            yield Anomaly(anomaly_name(cycle), "\n".join([format_cycle(cycle), *map(self._explain, cycle)]))

    def _reads_of(self, txn: int) -> Iterator[ListRead | Anomaly]:
        """Yield each read of a transaction, or an `internal` anomaly if the read contradicts its other steps."""
        own: dict[str, tuple[int, ...]] = defaultdict(tuple)
        first: dict[str, tuple[int, ...]] = {}
        for step in steps_of(self.history[txn]):
            if isinstance(step, Append):
                own[step.key] += (step.element,)
                continue
            length = max(len(step.elements) - len(own[step.key]), 0)
            read = ListRead(txn, step.key, step.elements, length)
            before = step.elements[:length]
            agrees = step.elements[length:] == own[step.key] and first.get(step.key, before) == before
            if not agrees or not set(before).isdisjoint(self.appended.get((txn, step.key), ())):
                self.observed[step.key].update(step.elements)
                yield Anomaly("internal", f"{read}, which contradicts its other steps")
            else:
                first[step.key] = before
                yield read

    def _versions_of(self, key: str, reads: list[ListRead]) -> Iterator[Anomaly]:
        """Take the longest valid read of `key` as its version order, and yield the anomalies of all its reads."""
        longest: ListRead | None = None
        for read in sorted(reads, key=lambda read: -len(read.elements)):
            if longest is None or longest.elements[: len(read.elements)] != read.elements:
                self.observed[key].update(read.elements)
                if (result := self._list_anomaly(read)) is not None:
                    yield from self._report_once(*result, read)
                    continue
                if longest is not None:
                    yield Anomaly("incompatible-order", f"{read}, but {longest}")
                    continue
                longest = read
                self.versions[key] = read.elements
            if (element := self._intermediate_element(read)) is not None:
                yield from self._report_once("G1b", element, read)
            else:
                self.reads[key].append(read)

    def _list_anomaly(self, read: ListRead) -> tuple[str, int] | None:
        """Return (anomaly kind, first offending element) if the list is invalid on its own, otherwise None."""
        writers = self.writers[read.key]
        own: dict[int, int] = defaultdict(int)
        before: set[int] = set()
        for element in read.elements:
            if element in before:
                return "duplicate", element
            if element not in writers:
                return "garbage", element
            writer = writers[element]
            if self.history[writer].outcome is Outcome.FAIL:
                return "G1a", element
            if self.appended[writer, read.key][own[writer]] != element:
                return "incompatible-order", element
            own[writer] += 1
            before.add(element)
        return None

    def _intermediate_element(self, read: ListRead) -> int | None:
        """Return the read's last foreign element if its writer went on to append more to the key, otherwise None."""
        if not read.length:
            return None
        element = read.elements[read.length - 1]
        writer = self.writers[read.key][element]
        return element if self.appended[writer, read.key][-1] != element else None

    def _report_once(self, kind: str, element: int, read: ListRead) -> Iterator[Anomaly]:
        if (kind, read.key, element) not in self.reported:
            self.reported.add((kind, read.key, element))
            writer = self.writers[read.key].get(element)
            explanations = {
                "duplicate": f"{element} twice",
                "garbage": f"no transaction appended {element}",
                "G1a": f"but T{writer}, which appended {element}, failed",
                "G1b": f"but T{writer} appended more after {element}",
                "incompatible-order": f"but T{writer} appended other elements before {element}",
            }
            yield Anomaly(kind, f"{read}, {explanations[kind]}")

    def _committed(self) -> set[int]:
        result = {txn for txn, operation in enumerate(self.history) if operation.outcome is Outcome.OK}
        for key, elements in self.observed.items():
            writers = (self.writers[key].get(element) for element in elements)
            result.update(writer for writer in writers if writer is not None)
        return {txn for txn in result if self.history[txn].outcome is not Outcome.FAIL}

    def _missing(self, key: str, committed: set[int]) -> dict[int, int]:
        """Map each committed transaction to its first element that is absent from the version order of `key`."""
        placed = set(self.versions.get(key, ()))
        result: dict[int, int] = {}
        for element, writer in self.writers[key].items():
            if element not in placed and writer in committed:
                result.setdefault(writer, element)
        return result

    def _lost(self, key: str, missing: dict[int, int]) -> Iterator[Anomaly]:
        """Yield the lost appends, and remove them from `missing` so that they are not reported again as cycles."""
        if not self.is_strict or not self.reads[key]:
            return
        latest = max(self.reads[key], key=lambda read: self.history[read.reader].begin_ns)
        for writer, element in sorted(missing.items()):
            operation = self.history[writer]
            has_ended = operation.end_ns < self.history[latest.reader].begin_ns
            if operation.outcome is Outcome.OK and has_ended and element not in self.observed[key]:
                del missing[writer]
                yield Anomaly(
                    "lost", f"T{writer} had appended {element} to {key} before {latest}; no read shows it"
                )

    def _graph(self, committed: set[int], missing: dict[str, dict[int, int]]) -> Graph:
        graph = Graph()
        for key in missing:
            for edge in self._edges_of(key, missing[key]):
                graph.add(edge)
        if self.is_strict:
            for edge in self._real_time_edges(committed):
                graph.add(edge)
        return graph

    def _edges_of(self, key: str, missing: dict[int, int]) -> Iterator[Edge]:
        """Yield the dependency edges of one key.

        Elements that are missing from the longest read were appended after it, in an unknown order.
        """
        versions = self.versions.get(key, ())
        writers = [self.writers[key][element] for element in versions]
        for index in range(1, len(versions)):
            evidence = (key, versions[index - 1], versions[index])
            yield Edge(writers[index - 1], EdgeKind.WW, writers[index], evidence)
        for writer, element in missing.items() if versions else ():
            yield Edge(writers[-1], EdgeKind.WW, writer, (key, versions[-1], element))
        for read in self.reads[key]:
            if read.length:
                element = versions[read.length - 1]
                yield Edge(writers[read.length - 1], EdgeKind.WR, read.reader, (key, element, element))
            if read.length < len(versions):
                element = versions[read.length]
                yield Edge(read.reader, EdgeKind.RW, writers[read.length], (key, element, element))
            else:
                for writer, element in missing.items():
                    yield Edge(read.reader, EdgeKind.RW, writer, (key, element, element))

    def _real_time_edges(self, committed: set[int]) -> Iterator[Edge]:
        """Yield real-time edges to each transaction from the latest transactions that ended before it began.

        Earlier transactions follow by transitivity, which keeps the number of edges small.
        """
        endings = sorted(
            (self.history[txn].end_ns, txn) for txn in committed if self.history[txn].outcome is Outcome.OK
        )
        latest: list[int] = []
        index = 0
        for txn in sorted(committed, key=lambda txn: self.history[txn].begin_ns):
            begin_ns = self.history[txn].begin_ns
            while index < len(endings) and endings[index][0] < begin_ns:
                ended = endings[index][1]
                began_ns = self.history[ended].begin_ns
                latest = [one for one in latest if self.history[one].end_ns >= began_ns] + [ended]
                index += 1
            for ended in latest:
                yield Edge(ended, EdgeKind.RT, txn)

    def _explain(self, edge: Edge) -> str:
        arrow = f"  T{edge.before} -{edge.kind}-> T{edge.after}: "
        if edge.evidence is None:
            return f"{arrow}T{edge.before} had ended before T{edge.after} began"
        key, before, element = edge.evidence
        match edge.kind:
            case EdgeKind.WW:
                return (
                    f"{arrow}T{edge.after} appended {element} to {key} after T{edge.before} appended {before}"
                )
            case EdgeKind.WR:
                return f"{arrow}T{edge.after} read {key} with {element}, which T{edge.before} appended"
            case _:
                return f"{arrow}T{edge.before} read {key} without {element}, which T{edge.after} appended"


def steps_of(operation: Operation) -> tuple[Append | Get, ...]:
    if not isinstance(operation.action, Transaction):
        raise TypeError(f"not a transaction: {operation}")
    return operation.action.steps


def format_list(elements: tuple[int, ...]) -> str:
    """Format a list. Of a long list, show only the end, which is where reads differ."""
    shown = elements[-8:]
    return f"[{'... ' if len(elements) > len(shown) else ''}{' '.join(map(str, shown))}]"


def format_cycle(cycle: Cycle) -> str:
    return " -> ".join(f"T{txn}" for txn in [*(edge.before for edge in cycle), cycle[0].before])
