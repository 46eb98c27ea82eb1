"""Reads `.env` files with the parser of python-dotenv, which knows `export`, quotes, escapes and comments.

Nothing is expanded or run. A line that needs a shell, such as `A+=1` or `A=$HOME/bin`, is an error, and so is one of
another format, such as `[section]`. As in a shell, the last line that sets a variable wins.
"""

import re
from collections.abc import Container, Iterator
from io import StringIO

lazy from dotenv.parser import parse_stream

from ...client import NewItem
from .directory import Skipped

ENV_BYTES_MAX = 2 << 20
"""The size limit of a `.env` file, which is what Linux by default allows for the environment of a process.

The parser needs up to 150 bytes of memory for each byte of a quoted value.
"""

ASSIGNMENT = re.compile(r"""(export\s+)?(?:'[^']+'|[\w./][\w./:@-]*+)\s*+(?:=[ \t]*+(['"]?)|#|\Z)""")
"""Matches the start of a valid line. The groups are its `export` and the quote that opens its value."""
EXPANSION = re.compile(r"""\$\{|\\\$|^\$['"]|\$\((?:\(|[\w./-]++[ )])|(?<!\w)`[\w./][^`]*+`""")
"""Matches `${A}`, `\\$`, `$'a'`, `$((1))`, `$(command)` and a command in backquotes."""
VARIABLE = re.compile(r"(?<!\$)\$([A-Za-z_]\w*)")
NEXT_EXPORTED = re.compile(r"\s[A-Za-z_]\w*+=")
NEXT_ASSIGNED = re.compile(r"(?!-)[^\s=]*+\s++(?:&&\s++)?(?:export\s++)?[A-Z_][A-Z\d_]*+=")
"""Matches the value in `A=1 B=2`, but not one such as `host=db user=app` or `--env B=2`."""


def read_env(text: str) -> Iterator[NewItem | Skipped]:
    """Yield an item for each variable, and a failure for each line that is not a plain assignment."""
    names = set()
    for name, value, (source, line), is_malformed in parse_stream(StringIO(text, newline=None)):
        if name is None and not is_malformed:  # a comment
            continue
        line += source.count("\n", 0, len(source) - len(source.lstrip()))
        last = line + source.strip().count("\n")
        location = b"line %d" % line if last == line else b"lines %d to %d" % (line, last)
        start = ASSIGNMENT.match(source.strip())
        names.add(name)
        if start is None or name is None:
            reason = (
                "a quote is not closed, or text follows it" if start and start[2] else "expected NAME=VALUE"
            )
            yield Skipped(location, reason, is_failure=True)
        elif value is None:
            yield Skipped(location, f"{name} names a variable, but has no value", is_failure=True)
        elif start[2] != "'" and needs_expansion(value, names):
            reason = (
                "variables and commands are not expanded; write out the value, or put it in single quotes"
            )
            yield Skipped(location, f"{reason} to store it as it is", is_failure=True)
        elif not start[2] and is_continued(value, is_exported=bool(start[1])):
            reason = "a shell would not read one value; give each variable one line, or quote the value"
            yield Skipped(location, reason, is_failure=True)
        else:
            yield NewItem(name.encode(), value.encode())


def needs_expansion(value: str, names: Container[str | None]) -> bool:
    """Return whether a value refers to a variable or a command.

    Passwords and hashes contain `$` too. So `$name` counts only if it is among the `names` that the file has set, or
    if it begins a word and is in capitals, like `$HOME`.
    """
    return EXPANSION.search(value) is not None or any(
        found[1] in names or (found[1].isupper() and not value[found.start() - 1 : found.start()].isalnum())
        for found in VARIABLE.finditer(value)
    )


def is_continued(value: str, *, is_exported: bool) -> bool:
    """Return whether an unquoted value includes another assignment, or goes on in the next line."""
    return value.endswith(" \\") or bool(
        NEXT_EXPORTED.search(value) if is_exported else NEXT_ASSIGNED.match(value)
    )
