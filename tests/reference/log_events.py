"""The reference of log events, generated from the logging calls and the meanings in log_events.toml."""

import ast
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from peernode.log import KIND_LINES_MAX, KIND_LINES_PER_S, LINE_CHARS_MAX, REPEAT_MS, WARNINGS

from .markdown import ROOT, code_list, page, table

MEANINGS = Path(__file__).with_suffix(".toml")

INTRODUCTION = f"""\
The daemon writes one line to standard error for each event: the time in UTC, the level, the event name, and fields.

    2026-11-24T12:00:00.123Z info member.dead member=b id=4tq7xk2m why="..."

Event names are stable, so scripts and alerts can match on them. The text of fields such as `why` and `hint` may
change. The values of keys are never logged. `run --log-level` sets the lowest level that is written, and
[`peernode logs`](../operations/monitoring.md) shows the recent lines of any member.

Repeated events are rate limited. Most `info` events can be logged {KIND_LINES_MAX:,} times in a burst, and then
{KIND_LINES_PER_S} per second. Refusals of a peer's protocol version are logged once a minute after the first few.
Warnings about an ongoing condition are repeated at most every {REPEAT_MS // 1000} s.
The next line then has the field `times`, which counts the occurrences.
A line has at most {LINE_CHARS_MAX:,} characters."""

COMPUTED_NAMES = {
    "f'member.{change.state}'": [f"member.{it}" for it in ("alive", "suspect", "stalled", "dead", "left")],
    "f'{self.name}.not_accepted'": ["client.not_accepted", "redis.not_accepted"],
    "event": [],  # forwards the calls of `AuditLog.audit`
    "line.event": [],  # forwards the calls of `turn.log`
}
"""The event names that each expression other than a string literal can produce."""

LEVEL_OF_METHOD = {
    "event": "info",
    "warning": "warning",
    "repeated": "warning",
    "debug": "debug",
    "audit": "info",
}


@dataclass
class Event:
    levels: set[str] = field(default_factory=set)
    fields: set[str] = field(default_factory=set)


def text() -> str:
    events = logged_events()
    sections: dict[str, dict[str, str]] = tomllib.loads(MEANINGS.read_text())
    described = {name for meanings in sections.values() for name in meanings}
    assert described == events.keys(), f"add or remove in {MEANINGS}: {sorted(described ^ events.keys())}"
    blocks = [INTRODUCTION]
    for heading, meanings in sections.items():
        rows = [
            (
                f"`{name}`",
                ", ".join(sorted(events[name].levels)),
                code_list(sorted(events[name].fields)),
                meaning,
            )
            for name, meaning in meanings.items()
        ]
        blocks += [f"## {heading}", table(("Event", "Level", "Fields", "Meaning"), rows)]
    return page("Log events", "the logging calls and tests/reference/log_events.toml", blocks)


def logged_events() -> dict[str, Event]:
    events = {"log.lost": Event({"warning"}, {"lines"})}  # the log writes this one itself
    for path in (path for package in ("protocol", "peernode") for path in (ROOT / package).rglob("*.py")):
        for name, level, fields in logging_calls(path.read_text()):
            event = events.setdefault(name, Event())
            event.levels.add(level)
            event.fields.update(fields)
    return events


def logging_calls(source: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the event name, level and field names of each logging call in a module."""
    if "log." not in source and ".log(" not in source:
        return
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Attribute):
            continue
        receiver, method = ast.unparse(call.func.value), call.func.attr
        if receiver.endswith("turn") and method == "log":
            method = "event"
        elif not receiver.endswith("log") or method not in LEVEL_OF_METHOD:
            continue
        for name in names_of(call.args[0]):
            level = "warning" if method == "event" and name in WARNINGS else LEVEL_OF_METHOD[method]
            yield name, level, [keyword.arg for keyword in call.keywords if keyword.arg]


def names_of(expression: ast.expr) -> list[str]:
    if isinstance(expression, ast.Constant):
        return [str(expression.value)]
    if isinstance(expression, ast.IfExp):
        return names_of(expression.body) + names_of(expression.orelse)
    return COMPUTED_NAMES[ast.unparse(expression)]
