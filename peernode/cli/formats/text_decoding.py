"""Reads text files in UTF-8, with or without a byte order mark and with any line endings, and parses JSON."""

import io
import json
from functools import lru_cache
from typing import TYPE_CHECKING, Any, BinaryIO

from ...text.pasted_input import NotUtf8Error, as_utf8, decode_utf8

if TYPE_CHECKING:
    from _typeshed import SupportsReadline, WriteableBuffer

HEAD_BYTES = 64 << 10
DOCUMENT_BYTES_MAX = 64 << 20
"""The size limit of a file that is parsed as a whole. Parsing takes about five times its size in memory."""
DOCUMENT_VALUES_MAX = 2_000_000
"""The limit on the commas and brackets in a JSON document. Each can begin a value, which takes up to 200 bytes."""
NOT_UTF8 = str(NotUtf8Error())


class DocumentTooLarge(ValueError):
    """A document exceeds a limit for parsing in memory."""


class PrefixedStream(io.RawIOBase):
    """A stream that replays `head`, the bytes already read from `rest`, and then continues with `rest`."""

    def __init__(self, head: bytes, rest: io.BufferedIOBase) -> None:
        self._head, self._rest = head, rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer).cast("B")
        chunk = self._head[: len(view)] or self._rest.read1(len(view))
        self._head = self._head[len(chunk) :]
        view[: len(chunk)] = chunk
        return len(chunk)


class CarriageReturnLines:
    """Reads a file whose lines end with a carriage return as if they ended with a line feed."""

    def __init__(self, file: BinaryIO) -> None:
        self._text = io.TextIOWrapper(file, "latin-1")  # one character for each byte

    def readline(self, size: int = -1, /) -> bytes:
        return self._text.readline(size).encode("latin-1")


class TextInput:
    """An input file. The constructor raises `NotUtf8Error` if it is in UTF-16 or UTF-32.

    `head` holds the first lines as text, for format detection. The file can still be read from its start, as a
    stream or all at once.
    """

    def __init__(self, file: BinaryIO) -> None:
        assert isinstance(file, io.BufferedIOBase), "files and standard input are"
        head = b""
        while len(head) < HEAD_BYTES and not has_content_line(head) and (more := file.read1(HEAD_BYTES)):
            head += more
        head = as_utf8(head)
        self.head = head.decode(errors="replace")
        self._file = io.BufferedReader(PrefixedStream(head, file))

    def text_stream(self) -> io.TextIOWrapper:
        """Return the file as a text stream with its original line endings. Invalid UTF-8 becomes surrogates."""
        return io.TextIOWrapper(self._file, "utf-8", "surrogateescape", newline="")

    def utf8_stream(self) -> SupportsReadline[bytes]:
        """Return the file as a stream of bytes whose lines end with a line feed."""
        return CarriageReturnLines(self._file) if "\r" in self.head and "\n" not in self.head else self._file

    def read_document(self) -> object:
        """Parse the whole file with `parse_document`. Raises ValueError if it is too large or invalid."""
        text = self.read_all(DOCUMENT_BYTES_MAX)
        if sum(map(text.count, ",[{")) > DOCUMENT_VALUES_MAX:
            raise DocumentTooLarge(
                f"the input has more than {DOCUMENT_VALUES_MAX:,} commas and brackets, the limit for this format"
            )
        return parse_document(text)

    def read_all(self, bytes_max: int) -> str:
        """Return the whole file as text. Raises ValueError if it is too large or cannot be decoded."""
        content = self._file.read(bytes_max + 1)
        if len(content) > bytes_max:
            raise DocumentTooLarge(
                f"the input has more than {bytes_max >> 20} MiB, the limit for this format"
            )
        return decode_utf8(content)


def has_content_line(head: bytes) -> bool:
    """Return whether `head` contains a complete line that is neither blank nor a comment."""
    whole_lines = head.replace(b"\r", b"\n").split(b"\n")[:-1]
    return any(line.strip(b" \t\xef\xbb\xbf")[:1] not in (b"", b"#") for line in whole_lines)


def parse_json(text: str, **options: Any) -> object:
    """Parse JSON. Raises ValueError with a message for the user."""
    try:
        return json.loads(text, **options)
    except json.JSONDecodeError as error:
        location = f"line {error.lineno}, " if "\n" in error.doc.strip() else ""
        raise ValueError(f"invalid JSON: {error.msg} at {location}character {error.colno}") from None
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


class VerbatimNumber(str):
    """A JSON number kept as its source text, so that 1.10 does not become 1.1."""

    __slots__ = ()


shared_number = lru_cache(maxsize=4096)(VerbatimNumber)
"""Creates a `VerbatimNumber`. Equal ones are shared, or a list of digits would take 50 times its size in memory."""


def parse_document(text: str) -> object:
    """Parse JSON, keeping each number as its source text. Raises ValueError."""
    return parse_json(
        text,
        parse_float=shared_number,
        parse_int=shared_number,
        parse_constant=shared_number,
        object_pairs_hook=unique_fields,
    )


def unique_fields(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Return the fields of a JSON object. Raises ValueError if a repeated name would hide a value."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        for name, value in pairs:
            if fields[name] != value:
                raise ValueError(f"the name {name[:100]!r} occurs twice in one object, with different values")
    return fields


def to_json_text(value: object) -> str:
    """Serialize a value from `parse_document` as JSON, preserving the source text of its numbers."""
    match value:
        case VerbatimNumber():
            return value
        case list():
            return f"[{', '.join(map(to_json_text, value))}]"
        case dict():
            return f"{{{', '.join(f'{json.dumps(name)}: {to_json_text(field)}' for name, field in value.items())}}}"
    return json.dumps(value, ensure_ascii=False)
