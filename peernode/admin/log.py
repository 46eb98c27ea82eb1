"""`node.log`: read recent log lines from the daemon's memory, regardless of where stderr is sent."""

from collections.abc import Mapping
from itertools import islice

from ..activity_reports import LogLine, LogPage
from ..api.api import Api, escape_non_utf8
from ..api.report_requests import LineCount
from ..api.rpc_types import Params, Responder
from ..limits import LOG_PAGE_CHARS_MAX


class NodeLog(Params, frozen=True):
    """Parameters of `node.log`.

    `after` is the `next` cursor of the previous page. Without a cursor, reading starts `last` lines before the end
    of the log.
    """

    after: str | None = None
    last: LineCount = 50


def log(api: Api, params: NodeLog, respond: Responder[LogPage]) -> None:
    respond(read_log_page(api, params.after, params.last))


def read_log_page(api: Api, after: str | None, last: int) -> LogPage:
    """Return a page of log lines that follow the cursor `after`, or the `last` lines without a cursor.

    A cursor from an earlier daemon process starts at the beginning of the current process's log. Lines that are no
    longer buffered are reported as one `log.lost` line.
    """
    buffered, written = api.runtime.log.recent, api.runtime.log.written
    process, first = str(api.runtime.log.started_ms), written - len(buffered)
    cursor_process, _, cursor_line = (after or "").partition("-")
    line_number = (
        int(cursor_line)
        if cursor_process == process and cursor_line.isdecimal() and len(cursor_line) < 20
        else 0
    )
    line_number = max(first, written - last) if after is None else min(line_number, written)
    now = api.now()
    correction_ms = api.node.time_ms(now) - now.wall_ms
    lines: list[LogLine] = []

    def add_line(at_ms: int, level: str, event: str, fields: Mapping[str, str]) -> None:
        texts = {name: escape_non_utf8(text) for name, text in fields.items()}
        lines.append({"at_ms": at_ms + correction_ms, "level": level, "event": event, "fields": texts})

    if line_number < first:
        add_line(buffered[0].at_ms, "warning", "log.lost", {"lines": str(first - line_number)})
    line_number, chars = max(line_number, first), 0
    for line in islice(buffered, line_number - first, None):
        if chars > LOG_PAGE_CHARS_MAX:
            break
        add_line(*line)
        line_number, chars = line_number + 1, chars + len(str(lines[-1]))
    return {
        "name": api.node.config.name,
        "lines": lines,
        "next": f"{process}-{line_number}",
        "more": line_number < written,
    }
