"""Reads the tables of the reference pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
SOCKET = (ROOT / "docs/reference/rpc.md").read_text()


def rows_under(text: str, heading: str) -> list[list[str]]:
    """Return the body rows of the first Markdown table after the line that starts with `heading`."""
    section = re.split(rf"^{re.escape(heading)}.*\n", text, maxsplit=1, flags=re.MULTILINE)
    assert len(section) == 2, f"no line begins with {heading!r}"
    table = re.search(r"(?:^\|.*\n)+", section[1], re.MULTILINE)
    assert table, f"no table behind {heading!r}"
    lines = table[0].splitlines()[2:]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def names_under(text: str, heading: str) -> list[str]:
    return [row[0].strip("`") for row in rows_under(text, heading)]
