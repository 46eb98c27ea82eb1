"""Reads CSV tables with the columns `key` and `value`, delimited by commas, semicolons, tabs or pipes.

Tables are streamed row by row. The header decides the delimiter, the quotes and the padding, and a row that does not
fit it is an error. Titles above the header and additional columns are reported and skipped.
"""

import csv
import re
from collections.abc import Iterable, Iterator
from io import TextIOWrapper
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple

from ...client import NewItem
from .directory import Skipped
from .jsonl import EXPIRY_FIELDS, LINE_BYTES_MAX
from .text_decoding import HEAD_BYTES, NOT_UTF8

if TYPE_CHECKING:
    from _csv import Reader

DELIMITERS = ",;\t|"
ROWS_ABOVE_MAX = 20
UNSUPPORTED_COLUMNS = ("keyspace", "ttl", *EXPIRY_FIELDS)
"""Ignoring one of these would put keys into the wrong keyspace, or keep them for ever."""
MARKDOWN_RULE = re.compile(r"[|: ]*+---[-|: ]*+")
COMMENT = re.compile(r"\s*+#++\s")
"""Matches a line that was probably meant as a comment, which CSV does not have. `#general` is an ordinary key."""

TableRow = tuple[int, int, NewItem | Skipped]
"""The number of a row's first line, the row's size, and its item."""


class CsvHeader(NamedTuple):
    """The layout of a CSV table: its delimiter, and the cells of its header with their normalized names."""

    delimiter: str
    cells: list[str]
    names: list[str]

    @property
    def ignored_columns(self) -> list[str]:
        return [name for name in self.names if name not in ("key", "value", "")]

    def reader(self, lines: Iterable[str]) -> Reader:
        """Return a reader for rows that are quoted and spaced like the header."""
        return csv.reader(
            lines,
            delimiter=self.delimiter,
            quotechar="'" if "'" in self.cells[self.names.index("key")] else '"',
            skipinitialspace=all(cell.startswith(" ") for cell in self.cells[1:] if cell),
            strict=True,
        )

    def cell(self, row: list[str], name: str) -> str:
        """Return a row's cell, without padding if its column is padded. Raises IndexError if the row is short."""
        column = self.names.index(name)
        return row[column].rstrip(" ") if self.cells[column].endswith(" ") else row[column]

    def is_exceeded_by(self, row: list[str]) -> bool:
        """Return whether a row has cells that an unquoted delimiter in its key or value would explain."""
        if self.ignored_columns and len(row) > len(self.names):
            return True
        first = min(self.names.index("key"), self.names.index("value"))
        return any(
            cell.strip() and not (column < len(self.names) and self.names[column])
            for column, cell in enumerate(row[first:], first)
        )


class BoundedLines:
    """The lines of a table. Raises ValueError once `LINE_BYTES_MAX` characters follow the last `begin_row`."""

    def __init__(self, text: TextIOWrapper) -> None:
        self._text = text
        self.number = 0
        self.row_size = 0
        self.is_comment = False

    def begin_row(self) -> None:
        self.row_size = 0

    def __iter__(self) -> Iterator[str]:
        while line := self._text.readline(LINE_BYTES_MAX):
            self.number += 1
            if not self.row_size:
                self.is_comment = COMMENT.match(line) is not None
            self.row_size += len(line)
            if self.row_size >= LINE_BYTES_MAX:
                raise ValueError(f"a row has more than {LINE_BYTES_MAX} characters")
            yield line


def parse_header(line: str) -> CsvHeader | None:
    """Parse `line` as a header row. Return None unless it has one `key` and one `value` column."""
    for delimiter in DELIMITERS:
        cells = next(csv.reader([line[:HEAD_BYTES]], delimiter=delimiter), [])
        names = list(map(column_name, cells))
        if names.count("key") == names.count("value") == 1:
            return CsvHeader(delimiter, cells, names)
    return None


def column_name(cell: str) -> str:
    return cell.strip(" \ufeff\"'").lower()


def read_table(text: TextIOWrapper, notes: list[str]) -> Iterator[TableRow]:
    """Read the header of a CSV table, and return an iterator over its rows.

    Messages about the table as a whole are appended to `notes`. Raises ValueError if there is no usable header. The
    iterator raises it if it cannot tell where the next row begins.
    """
    csv.field_size_limit(LINE_BYTES_MAX)
    lines, above = BoundedLines(text), []
    for line in islice(lines, ROWS_ABOVE_MAX):
        if (header := parse_header(line)) is not None:
            break
        above.append(line)
    else:
        raise ValueError("the table needs columns named key and value; add a header row: key,value")
    for name in header.ignored_columns:
        if name in UNSUPPORTED_COLUMNS:
            raise ValueError(f"the column {name} cannot be imported; remove it, or use JSON Lines")
    if header.ignored_columns:
        notes.append(f"ignored the columns {', '.join(header.ignored_columns)}")
    return chain(skip_titles(above, header), read_rows(lines, header))


def skip_titles(lines: list[str], header: CsvHeader) -> Iterator[TableRow]:
    """Report the lines above the header. One with several cells is a failure, because it may be a row."""
    for number, line in enumerate(lines, 1):
        if line.strip(" \t\r\n,;|") and not line.lower().startswith("sep="):
            cells = next(csv.reader([line], delimiter=header.delimiter))
            may_be_row = sum(bool(cell.strip()) for cell in cells) > 1
            yield number, len(line), Skipped(b"", "the line is above the header row", is_failure=may_be_row)


def read_rows(lines: BoundedLines, header: CsvHeader) -> Iterator[TableRow]:
    rows = header.reader(lines)
    while True:
        number = lines.number + 1
        lines.begin_row()
        try:
            if (row := next(rows, None)) is None:
                return
            is_rule = rows.line_num == 1 and MARKDOWN_RULE.fullmatch(header.delimiter.join(row))
            if lines.is_comment:
                reason = "the line looks like a comment; remove it, or quote its first cell"
                yield number, lines.row_size, Skipped(b"", reason, is_failure=True)
            elif any(cell.strip() for cell in row) and not is_rule:
                yield number, lines.row_size, parse_row(row, header)
        except (csv.Error, ValueError) as error:
            if lines.number > number or isinstance(error, ValueError):
                raise ValueError(f"line {number}: {error}; the rest was not read") from None
            yield number, lines.row_size, Skipped(b"", str(error), is_failure=True)


def parse_row(row: list[str], header: CsvHeader) -> NewItem | Skipped:
    """Return the item in a row. Raises ValueError if the row is a header with other columns."""
    names = list(map(column_name, row))
    if names == header.names:
        return Skipped(b"", "the row repeats the header", is_failure=True)
    if sorted(filter(None, names)) == sorted(filter(None, header.names)):
        raise ValueError("another table begins")
    if header.is_exceeded_by(row):
        reason = (
            f"the row has more cells than the header names; quote a value that contains {header.delimiter!r}"
        )
        return Skipped(b"", reason, is_failure=True)
    try:
        return NewItem(header.cell(row, "key").encode(), header.cell(row, "value").encode())
    except IndexError:
        return Skipped(
            b"", f"the row has only {len(row)} cells, so its key or value is missing", is_failure=True
        )
    except UnicodeEncodeError:
        return Skipped(b"", NOT_UTF8, is_failure=True)
