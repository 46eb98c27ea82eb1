"""Generates the parameter column of the method table in docs/reference/rpc.md. The rest is written by hand."""

import re

import msgspec

from peernode.frontends.dispatch import METHODS

from .markdown import ROOT

PATH = "docs/reference/rpc.md"
HEADER = "| Method | Parameters | Result | Errors |\n"


def text() -> str:
    before, header, rest = (ROOT / PATH).read_text().partition(HEADER)
    rows, gap, after = rest.partition("\n\n")
    rows = re.sub(r"(?m)^\| `([\w.]+)` \|[^|]*\|", lambda row: first_cells(row[1]), rows)
    return before + header + rows + gap + after


def first_cells(method: str) -> str:
    """Return the cells with a method's name and its parameters in order, with `?` after optional ones."""
    fields = msgspec.structs.fields(METHODS[method].params)
    names = ", ".join(field.encode_name + ("" if field.required else "?") for field in fields)
    return f"| `{method}` | `{names}` |" if names else f"| `{method}` | |"
