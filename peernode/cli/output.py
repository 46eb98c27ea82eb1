"""Output formatting: human-readable tables, JSON, or raw bytes.

In JSON, a value that is valid UTF-8 is a string; any other is in base64, under `NAME_b64`. Human-readable output
always escapes control characters, whatever their source. Pipes and JSON preserve every byte.
"""

import json
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TextIO

from ..responses import Member, Status
from ..text.json_bytes import jsonable
from ..text.point_in_time import utc_time
from ..text.terminal import display_width, padded
from ..text.terminal import one_line as one_line

EXIT_DEGRADED = 8
"""The exit code of a command whose result shows a problem in the cluster."""
FORMATS = ("table", "json", "jsonl", "raw")
UNSAFE_CHARS = re.compile(
    "[\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff\ufff9-\ufffb"
    "\U000e0000-\U000e007f]"
)
"""Characters that JSON leaves unescaped but a terminal would obey or hide, such as bidi marks, and surrogates."""


@dataclass(frozen=True, slots=True)
class Output:
    """Prints results and notices. `form` is one of FORMATS; `is_default` means the user chose no format."""

    form: str = "table"
    quiet: bool = False
    is_default: bool = False

    @classmethod
    def from_arguments(cls, arguments: Sequence[str]) -> Output:
        """Detect the output format from unparsed arguments, so that usage errors can be printed in it too."""
        form = "table"
        for index, argument in enumerate(arguments):
            if argument == "--":
                break
            if argument == "--json":
                form = "json"
            elif argument.startswith("--output="):
                form = argument.partition("=")[2]
            elif argument.startswith("-o") and argument != "-o":
                form = argument[2:]
            elif argument in ("-o", "--output") and index + 1 < len(arguments):
                form = arguments[index + 1]
        return cls(form if form in FORMATS else "table", "--quiet" in arguments or "-q" in arguments)

    @property
    def is_json(self) -> bool:
        return self.form in ("json", "jsonl")

    def document(self, value: object, stream: TextIO | None = None) -> None:
        """Print one JSON document, on stdout or the given stream."""
        stream = stream or sys.stdout
        indent = 2 if self.form == "json" and stream.isatty() else None
        print(to_safe_json(value, indent), file=stream)

    def lines(self, values: Iterable[object]) -> None:
        """Print each value as one JSON line, flushing after each."""
        for value in values:
            print(to_safe_json(value), flush=True)

    def json_list(self, values: Sequence[object], document: object = None) -> None:
        """Print a list as one JSON document, or with `-o jsonl` as one line for each value.

        A `document` that contains the list takes its place, except with `-o jsonl`.
        """
        if self.form == "jsonl":
            self.lines(values)
        else:
            self.document(values if document is None else document)

    def table(self, header: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
        """Print a human-readable table with aligned columns."""
        texts = [[one_line(str(cell)) for cell in row] for row in rows]
        widths = [max(map(display_width, column)) for column in zip(header, *texts, strict=True)]
        for row in [list(header), *texts]:
            cells = [padded(cell, width) for cell, width in zip(row, widths, strict=True)]
            print("  ".join(cells).rstrip())

    def fields(self, values: dict[str, object]) -> None:
        """Print one record in human-readable form, with a name and a value on each line."""
        width = max(map(len, values))
        for name, value in values.items():
            print(f"{name:<{width}}  {one_line(str(value))}")

    def value(self, value: bytes) -> None:
        """Print a value's exact bytes. On a terminal, escape control characters unless the format is raw."""
        is_terminal = sys.stdout.isatty()
        if is_terminal and self.form != "raw":
            value = "\n".join(
                map(printable_line, value.decode(errors="backslashreplace").split("\n"))
            ).encode()
        sys.stdout.buffer.write(value if not is_terminal or value.endswith(b"\n") else value + b"\n")
        sys.stdout.buffer.flush()

    def notice(self, text: str) -> None:
        """Print a human-readable message on stderr, unless --quiet is set."""
        if not self.quiet:
            print(one_line(text), file=sys.stderr)

    def answer(self, document: object, text: object) -> None:
        """Print what a command was asked for on stdout: `document` in JSON, and otherwise `text`."""
        if self.is_json:
            self.document(document)
        else:
            print(text)

    def result(self, document: object, text: str, result_id: str | None = None) -> None:
        """Print the result of a change: `document` in JSON, and otherwise `text` as a notice.

        With `-o raw`, a `result_id` is printed on stdout instead, for scripts.
        """
        if self.is_json:
            self.document(document)
        elif self.form == "raw" and result_id is not None:
            print(result_id)
        else:
            self.notice(text)


def to_safe_json(value: object, indent: int | None = None) -> str:
    """Serialize `value` as JSON that is safe to display in a terminal."""
    return UNSAFE_CHARS.sub(_as_json_escape, json.dumps(value, ensure_ascii=False, indent=indent))


def _as_json_escape(match: re.Match[str]) -> str:
    char = match[0]
    return json.dumps(one_line(char) if "\ud800" <= char <= "\udfff" else char)[1:-1]


def print_error(
    output: Output, code: str, message: str, hint: str, details: Mapping[str, object] | None = None
) -> None:
    """Print an error on stderr, in the chosen format."""
    if output.is_json:
        error = {"code": code, "message": message, "hint": hint, **jsonable(details or {})}
        print(to_safe_json({"error": error}), file=sys.stderr)
        return
    print(f"error: {one_line(message)}", file=sys.stderr)
    if hint:
        print(f"hint: {one_line(hint)}", file=sys.stderr)


def printable(value: bytes) -> str:
    """Convert bytes to one line of text, escaping control characters and invalid UTF-8."""
    return one_line(value.decode(errors="backslashreplace"))


def printable_line(line: str) -> str:
    """Escape the control characters in a line, but keep tabs and drop a trailing carriage return."""
    return "\t".join(map(one_line, line.removesuffix("\r").split("\t")))


def iso_time(ms: int | None) -> str | None:
    """Format Unix milliseconds as an ISO 8601 time in UTC, for JSON. Return None if `ms` is None."""
    if ms is None:
        return None
    when = utc_time(ms).isoformat(timespec="milliseconds")
    return when.removesuffix("+00:00") + "Z"


def format_age(ms: int) -> str:
    """Format a duration, rounded to its largest unit, such as `3m`."""
    seconds = max(0, ms) / 1000
    for size, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if seconds >= size:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:.0f}s"


def profile_text(node: Member | Status) -> str:
    """Describe a node's network profile, or return "" for the default one."""
    dead_after_ms = node["dead_after_ms"]
    return f"{node['network']}, dead after {dead_after_ms / 1000:g} s" if dead_after_ms else ""
