"""Collects benchmark results in rounds, and formats them as tables of medians, ranges and per-round ratios."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

BROKEN_FACTOR = 10
"""A round is broken if a sample is this many times above or below its median. Ordinary noise is a factor of three."""
JUDGED_ROUNDS_MIN = 3
"""With fewer rounds, the median does not show which sample is the exception."""


class TooManyBrokenRounds(Exception):
    """Repeating the broken rounds of a measurement has not led to consistent samples."""


@dataclass
class Row:
    """One row of benchmark results. `values` maps (quantity, server) to one sample per round."""

    label: str
    target: str = ""
    values: dict[tuple[str, str], list[float]] = field(default_factory=dict)
    repeats: list[str] = field(default_factory=list)
    """Describes each sample of this row that has caused its round to be repeated."""

    def add(self, quantity: str, server: str, value: float) -> None:
        self.values.setdefault((quantity, server), []).append(value)

    def outliers(self) -> Iterator[tuple[int, str]]:
        """Yield the round and a description of each sample that is more than `BROKEN_FACTOR` from its median."""
        for (quantity, server), samples in self.values.items():
            usual = median(samples)
            for number, sample in enumerate(samples):
                if usual and not usual / BROKEN_FACTOR <= sample <= usual * BROKEN_FACTOR:
                    found = f"{server} had {format_number(sample)} {quantity}".strip()
                    yield number, f"{self.label}: {found}, against a median of {format_number(usual)}"


def sound_rounds(count: int, rows: Collection[Row]) -> Iterator[int]:
    """Yield the numbers of `count` rounds, and then again those of the broken ones, whose samples are discarded.

    In each round, the caller must add one sample to every column of `rows`. A broken round is discarded for all
    servers, so that each ratio still compares samples of one round. At most `count` rounds are repeated.
    """
    yield from range(count)
    repeated = 0
    while count >= JUDGED_ROUNDS_MIN and (found := [(row, *it) for row in rows for it in row.outliers()]):
        row, number, description = found[0]
        if repeated == count:
            raise TooManyBrokenRounds(f"{description}, after {count} repeated rounds; is the machine idle?")
        repeated += 1
        row.repeats.append(description)
        for samples in (samples for each in rows for samples in each.values.values()):
            del samples[number]
        yield number


class Table:
    """A result table with a column per quantity and server. Ratios are shown for the first quantity."""

    def __init__(self, title: str, *quantities: str, servers: Sequence[str] | None = None) -> None:
        self.title, self.quantities, self.servers = title, quantities, servers
        self.rows: dict[str, Row] = {}

    def row(self, label: str, target: str = "") -> Row:
        return self.rows.setdefault(label, Row(label, target))

    def markdown(self, servers: Sequence[str]) -> str:
        """Render the table. `servers` names the columns, peernode first, unless the table has its own list."""
        servers = self.servers or servers
        lines = [self._head(servers), ["---"] * len(self._head(servers))]
        lines += [list(self._cells(row, servers)) for row in self.rows.values()]
        table = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
        notes = "".join(
            f"\nA round was repeated. {it}.\n" for row in self.rows.values() for it in row.repeats
        )
        return f"### {self.title}\n\n{table}\n{notes}"

    @property
    def _has_targets(self) -> bool:
        return any(row.target for row in self.rows.values())

    def _head(self, servers: Sequence[str]) -> list[str]:
        first, *more = self.quantities
        head = ["", *(f"{server} {first}".strip() for server in servers)]
        head += [f"of {server}" for server in servers[1:]]
        head += ["aim"] if self._has_targets else []
        return head + [f"{server} {quantity}".strip() for quantity in more for server in servers]

    def _cells(self, row: Row, servers: Sequence[str]) -> Iterator[str]:
        first, *more = self.quantities
        yield row.label
        for server in servers:
            yield median_and_range(row.values.get((first, server), []))
        ours = row.values.get((first, servers[0]), [])
        for server in servers[1:]:
            theirs = row.values.get((first, server), [])
            pairs = zip(ours, theirs, strict=False)
            yield median_and_range([our / their for our, their in pairs if their], suffix="x")
        if self._has_targets:
            yield row.target or "-"
        for quantity in more:
            for server in servers:
                yield median_and_range(row.values.get((quantity, server), []))


def median_and_range(values: Sequence[float], suffix: str = "") -> str:
    """Format the median of `values`, followed by their range unless they are all equal."""
    if not values:
        return "-"
    low, middle, high = (format_number(value) for value in (min(values), median(values), max(values)))
    return f"{middle}{suffix}" if low == high else f"{middle}{suffix} [{low}-{high}]"


def format_number(value: float) -> str:
    """Format a value with three significant digits, which already exceeds the measurement's precision."""
    if value >= 1000:
        return f"{float(f'{value:.3g}'):,.0f}"
    return f"{value:.3g}" if value < 100 else f"{value:.0f}"
