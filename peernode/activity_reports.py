"""The types of the reports on what a node has done: its metrics, its log, and the writes to a key.

Like responses.py, this module must depend only on the standard library.
"""

from typing import Literal, NotRequired, TypedDict


class MetricsReport(TypedDict):
    """The metrics of one node.

    `behind` is the number of writes that the node lacks from the member furthest ahead. `written` is the sequence
    number of the node's own latest entry. `stored` counts the entries, from any writer, that the node has stored
    since startup.
    """

    version: str
    uptime_ms: int
    keys: int
    user_keys: int | None
    digest: str
    disk_bytes: int
    behind: int
    reasons: list[str]
    written: int
    stored: int
    requests: int
    received_bytes: int
    sent_bytes: int
    cpu_ms: int
    sync_ms: float
    loop_lag_ms: float


class LogLine(TypedDict):
    """One log record of a daemon. `at_ms` is in cluster time."""

    at_ms: int
    level: str
    event: str
    fields: dict[str, str]


class LogPage(TypedDict):
    """One page of a daemon's log.

    Pass `next` as `after` to get the next page. `more` is true if further lines are already available.
    """

    name: str
    lines: list[LogLine]
    next: str
    more: bool


WriteKind = Literal["set", "delete", "renewal", "count", "member write", "member removal"]


class Write(TypedDict):
    """One write in the trace of a key.

    Of two writes to a key, the one with the greater `order` wins. `by` is the writing node, or None if voters
    committed the write.
    """

    version: str
    what: WriteKind
    by: str | None
    at_ms: int
    order: list[int]
    row: NotRequired[str]
    """Identifies the member, or the TTL, of a collection."""


class TraceStep(TypedDict):
    """One thing that happened to a version of a key on one node.

    `cause` is the member from which the version was fetched, or the version that superseded it.
    """

    version: str
    at_ms: int
    what: Literal["stored", "fetched", "lost", "replaced", "erased", "dropped"]
    cause: str | None


class KeyTrace(TypedDict):
    """The recent history of a key on one node.

    `holds` is the node's current version. `held_back` lists members whose writes the node defers because of future
    timestamps.
    """

    writes: list[Write]
    steps: list[TraceStep]
    holds: str | None
    since_ms: int
    held_back: list[str]
