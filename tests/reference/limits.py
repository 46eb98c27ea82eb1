"""The reference of limits, generated from the section comments, values and docstrings of the two limits modules."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import ModuleType

from peernode import limits as runtime_limits
from peernode.protocol import limits as protocol_limits

from .markdown import escaped, page, table

INTRODUCTION = """\
These limits are constants in the source code, and cannot be configured. The [README](../../README.md#limits) lists
those that most often decide whether peernode fits an application. Times for internal work are approximate. A *turn*
is one step in which a node handles a batch of inputs; the [glossary](../glossary.md) defines the other terms.

A slow peer or client delays only itself. The root store and all shard replicas of a node share their memory limits.
The change feed, the collection caches and the stored request ids evict across stores. Queues, such as waiting reads,
guarantee each store an equal share, so together they can reach twice their limit. In addition, an empty replica takes
about 60 KB, and its digest buckets grow by about as much when it fills with keys."""

BYTE_UNITS = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
TIME_UNITS = ((86400, "d"), (3600, "h"), (60, "min"))


def text() -> str:
    blocks = [INTRODUCTION]
    for title, module in (("Protocol limits", protocol_limits), ("Runtime limits", runtime_limits)):
        blocks += [f"## {title}", *sections(module)]
    return page("Limits", "protocol/limits.py and peernode/limits.py", blocks)


def sections(module: ModuleType) -> Iterator[str]:
    """Yield a heading for each top-level comment, and a table of the limits below it."""
    source = Path(str(module.__file__)).read_text()
    headings = {at: line[2:] for at, line in enumerate(source.splitlines(), 1) if line.startswith("# ")}
    rows: dict[int, list[tuple[str, str, str]]] = {at: [] for at in headings}
    for statement, below in pairwise(ast.parse(source).body):
        if isinstance(statement, ast.Assign):
            name = ast.unparse(statement.targets[0])
            assert isinstance(below, ast.Expr), f"{name} needs a docstring"
            row = (
                f"`{name}`",
                with_unit(name, getattr(module, name)),
                escaped(ast.literal_eval(below.value)),
            )
            rows[max(at for at in headings if at < statement.lineno)].append(row)
    for at, heading in headings.items():
        yield f"### {heading}"
        yield table(("Name", "Value", "Meaning"), rows[at])


def with_unit(name: str, value: float) -> str:
    """Format a value in the unit that the name of its limit implies."""
    words = name.replace("_PER_S", "").split("_")
    rate = "/s" if "_PER_S" in name else ""
    if "BYTES" in words:
        size, unit = next((it for it in BYTE_UNITS if value % it[0] == 0), (1, "bytes"))
        return f"{int(value // size):,} {unit}{rate}"
    if "S" in words or "MS" in words:
        seconds = value / 1000 if "MS" in words else value
        if seconds < 1:
            return f"{seconds * 1000:g} ms"
        size, unit = next((it for it in TIME_UNITS if seconds % it[0] == 0), (1, "s"))
        return f"{seconds / size:,g} {unit}"
    return f"{value:,}{' characters' if 'CHARS' in words else rate}"
