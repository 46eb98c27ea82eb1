"""Lists the daemon's log events and their fields by scanning the source of the whole package.

Most events need a rare fault to occur, so a running daemon cannot be asked for them. A log call is recognized by
two properties: the name of the callee has `log` or `logger` in it, as in `turn.log(...)` and `log.warning(...)`, and
the first argument is a dotted event name. The keyword arguments of the call are the fields of the event.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from .sources import PACKAGE, source_files

LOGGER = re.compile(r"(?<![a-z])log(ger)?(?![a-z])")
EVENT = re.compile(r"[a-z_*]+(\.[a-z_*]+)+")
QUOTED_EVENT = re.compile(r"""["'](\w+|\{[\w.]+\})\.[\w.{}]+["']""")
"""Matches a string literal that may be an event name. Files without one are not parsed, to save time."""
LEVELS = ("debug", "info", "warning", "error")


def log_events(package: Path = PACKAGE) -> dict[str, dict[str, list[str]]]:
    """Return each event with the `fields` that any of its log calls passes, and those that are `always` passed.

    A part of a name that is computed at run time is shown as `*`.
    """
    calls: dict[str, list[set[str]]] = defaultdict(list)
    for path in source_files(package):
        source = path.read_text()
        if QUOTED_EVENT.search(source):
            for node in ast.walk(ast.parse(source)):
                for event, fields in events_of(node):
                    calls[event].append(fields)
    return {
        event: {"fields": sorted(set.union(*fields)), "always": sorted(set.intersection(*fields))}
        for event, fields in calls.items()
    }


def events_of(node: ast.AST) -> Iterator[tuple[str, set[str]]]:
    """Yield the name and fields of each event that `node` can log."""
    match node:
        case ast.Call(args=[*_, ast.Constant(level), ast.Constant(str(event)), ast.Dict(keys)]) if (
            level in LEVELS
        ):  # the logger reports on itself by formatting a line directly
            yield event, {name for key in keys for name in strings_of(key)}
        case ast.Call(callee, [first, *_], keywords):
            for event in filter(EVENT.fullmatch, strings_of(first)):
                if LOGGER.search(ast.unparse(callee)):
                    yield event, {keyword.arg for keyword in keywords if keyword.arg}


def strings_of(node: ast.expr | None) -> list[str]:
    """Return the strings that a literal, an f-string or a conditional expression can evaluate to."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.JoinedStr(parts):
            return ["".join(str(part.value) if isinstance(part, ast.Constant) else "*" for part in parts)]
        case ast.IfExp(_, if_true, if_false):
            return strings_of(if_true) + strings_of(if_false)
    return []
