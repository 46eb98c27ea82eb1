"""The rows of both tables, with their scenarios and targets, and the text of the tables."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from ..results import format_number
from . import machines, traffic
from .programs import MIRRORS, WRITERS
from .rig import PAIR, Figures, Rig


@dataclass(frozen=True)
class Row:
    """A measurement. Its scenario runs once for each program and each origin, the machine that makes the changes."""

    label: str
    target: float
    scenario: Callable[[Rig, str, str], Figures]
    origins: tuple[str, ...] = ("hub",)
    programs: tuple[str, ...] = ("peernode",)
    cases: tuple[str, ...] = ("",)


@dataclass
class Outcome:
    """The figures of one run of a scenario by their cases, and the reason if some are missing."""

    figures: dict[str, float] = field(default_factory=dict)
    reason: str = ""
    has_failed: bool = False


Outcomes = dict[tuple[str, str, str], Outcome]
"""The outcomes by the name of the row, the program and the origin."""

EDITS = {"origins": PAIR, "programs": (*MIRRORS,), "cases": (*traffic.EDITS,)}
TABLES = {
    "IP bytes at a metered site behind NAT": {
        "write": Row("A write of 100 bytes, bytes", 370, traffic.write, PAIR, (*WRITERS,)),
        "small": Row("An edit of a file of 1 kB, kB", 3, traffic.small_file, PAIR, (*MIRRORS,)),
        "json": Row("A JSON file of 10 MB, MB", 3.5, traffic.json_file, PAIR, (*MIRRORS,)),
        "text": Row("One line {} in 50 MB of text, kB", 40, partial(traffic.edits, "text"), **EDITS),
        "random": Row(
            "One line {} in 50 MB of random bytes, kB", 40, partial(traffic.edits, "random"), **EDITS
        ),
        "upload": Row(
            "Uploading a file that three members need, times its size", 1.3, traffic.upload, ("site",)
        ),
        "sync": Row("`sql sync`, a row a minute, MB a day", 3.3, traffic.sql_sync, PAIR),
        "send": Row("`sql keep --send-only`, a row a minute, MB a day", 5, traffic.send_only, ("site",)),
        "lock": Row("A lock held among other members, MB a day", 20, traffic.lock),
        "keep": Row("An idle `sql keep` among other members, MB a day", 26, traffic.idle_keep),
    },
    "Small machines": {
        "disk": Row("One write every 10 s, kB on an ext4 device", 60, machines.rare_write),
        "syncs": Row("Syncs when 2,000 small files arrive", 400, machines.syncs),
        "backlog": Row("CPU for each row of `sql sync`, 200,000 rows against 20,000", 1.2, machines.backlog),
        "reads": Row("Reads by an idle `files` with a large file, passes a day", 1, machines.idle_reads),
    },
}
ROWS = {name: row for rows in TABLES.values() for name, row in rows.items()}


def report(outcomes: Outcomes) -> Iterator[str]:
    """Yield the lines of the tables that have outcomes, and then the reasons for missing figures."""
    measured = {name for name, _, _ in outcomes}
    for title, rows in TABLES.items():
        if names := [name for name in rows if name in measured]:
            yield f"| {title} | Row | peernode | Peers | Target | Met |"
            yield "|---|---|--:|--:|--:|---|"
            yield from (line(name, case, outcomes) for name in names for case in rows[name].cases)
            yield ""
    if any(len(ROWS[name].origins) > 1 for name in measured):
        yield "Two figures are for a change on the hub, and for one on the site."
    for (name, program, origin), outcome in outcomes.items():
        if outcome.reason:
            yield f"`{name}` with {program} from the {origin}: {outcome.reason}"


def line(name: str, case: str, outcomes: Outcomes) -> str:
    row = ROWS[name]

    def figures(program: str) -> list[float | None]:
        return [outcomes.get((name, program, origin), Outcome()).figures.get(case) for origin in row.origins]

    def cell(program: str) -> str:
        return " / ".join("-" if figure is None else format_number(figure) for figure in figures(program))

    peers = "; ".join(f"{program} {cell(program)}" for program in row.programs[1:])
    met = verdict(figures("peernode"), row.target)
    return f"| {row.label.format(case)} | `{name}` | {cell('peernode')} | {peers} | {row.target:g} | {met} |"


def verdict(figures: list[float | None], target: float) -> str:
    """A target is met only if every figure has been measured, and none exceeds it."""
    if any(figure is not None and figure > target for figure in figures):
        return "no"
    return "not measured" if None in figures else "yes"
