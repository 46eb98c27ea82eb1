"""python -m tests.map: writes peernode/MAP.md, of the first sentence of each file and of what the parts take."""

from __future__ import annotations

import ast
import inspect
import os
import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

from peernode.protocol.requests.admission import ADMITTED

from .pure.rig import Rig

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "peernode" / "MAP.md"
HEAD = """# Every file, and every event

[README.md](README.md) says where to begin. This page is made of the code by `python -m tests.map`.
"""


def link(path: Path) -> str:
    return f"[{path.name}]({os.path.relpath(path, PAGE.parent)})"


def first_sentence(path: Path) -> str:
    paragraph = " ".join((ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n\n")[0].split())
    return re.split(r"(?<=[.?]) (?=[A-Z`])", paragraph)[0]


def files() -> Iterator[str]:
    found = {path.resolve() for top in ("protocol", "peernode") for path in (ROOT / top).rglob("*.py")}
    for folder, paths in groupby(sorted(found, key=lambda it: (it.parent, it.name)), lambda it: it.parent):
        yield f"\n## {folder.relative_to(ROOT)}/\n"
        if (about := folder / "__init__.py").exists():
            yield f"{first_sentence(about)}\n"
        yield from (f"- {link(it)}: {first_sentence(it)}" for it in paths if it != about)


def events() -> Iterator[str]:
    node = Rig().node
    takers: dict[type, object] = dict.fromkeys(node._handlers, node)
    takers |= {kind: part for part in node.parts.in_order() for kind in part.events()}
    yield "\n## Which part takes an event\n"
    yield "| event | taken in | waits until the node has settled |\n|---|---|---|"
    for kind in sorted(takers, key=lambda it: it.__name__):
        file = Path(inspect.getfile(type(takers[kind]))).resolve()
        yield f"| `{kind.__name__}` | {link(file)} | {'yes' if kind in ADMITTED else ''} |"


def text() -> str:
    return "\n".join((HEAD.rstrip(), *events(), *files())) + "\n"


if __name__ == "__main__":
    PAGE.write_text(text())
