"""Decodes text files in UTF-8, UTF-16 or UTF-32, with or without a byte order mark, and with any line endings."""

from __future__ import annotations

import io
import json
from functools import lru_cache
from typing import TYPE_CHECKING, Any, BinaryIO

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

HEAD_BYTES = 64 << 10
DOCUMENT_BYTES_MAX = 64 << 20
"""The size limit of a file that is parsed as a whole. Parsing takes about five times its size in memory."""
DOCUMENT_VALUES_MAX = 2_000_000
"""The limit on the commas and brackets in a JSON document. Each can begin a value, which takes up to 200 bytes."""
NOT_UTF8 = "not valid UTF-8; convert the file, for example with: iconv -f CP1252 -t UTF-8"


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


class Utf8Transcoder(io.RawIOBase):
    """Presents a text stream as a stream of UTF-8 bytes."""

    def __init__(self, text: io.TextIOWrapper) -> None:
        self._text, self._buffered = text, b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer).cast("B")
        self._buffered = self._buffered or self._text.read(HEAD_BYTES).encode(errors="surrogateescape")
        chunk, self._buffered = self._buffered[: len(view)], self._buffered[len(view) :]
        view[: len(chunk)] = chunk
        return len(chunk)


class TextInput:
    """An input file with its detected encoding.

    `head` holds the first lines as text, for format detection. The file can still be read from its start, as a
    stream or all at once.
    """

    def __init__(self, file: BinaryIO) -> None:
        assert isinstance(file, io.BufferedIOBase), "files and standard input are"
        head = b""
        while len(head) < HEAD_BYTES and not has_content_line(head) and (more := file.read1(HEAD_BYTES)):
            head += more
        self.encoding = json.detect_encoding(head)
        self.head = head.decode(self.encoding, "replace")
        self._file = io.BufferedReader(PrefixedStream(head, file))

    def text_stream(self) -> io.TextIOWrapper:
        """Return the file as a text stream with its original line endings. Invalid UTF-8 becomes surrogates."""
        return io.TextIOWrapper(self._file, self.encoding, error_handler_for(self.encoding), newline="")

    def utf8_stream(self) -> BinaryIO:
        """Return the file as a stream of UTF-8 bytes whose lines end with a line feed."""
        if self.encoding == "utf-8" and ("\r" not in self.head or "\n" in self.head):
            return self._file
        return io.BufferedReader(
            Utf8Transcoder(io.TextIOWrapper(self._file, self.encoding, error_handler_for(self.encoding)))
        )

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
        try:
            return content.decode(self.encoding)
        except UnicodeDecodeError:
            raise ValueError(NOT_UTF8) from None


def error_handler_for(encoding: str) -> str:
    return "surrogateescape" if encoding.startswith("utf-8") else "strict"


def has_content_line(head: bytes) -> bool:
    """Return whether `head` contains a complete line that is neither blank nor a comment."""
    whole_lines = head.replace(b"\r", b"\n").split(b"\n")[:-1]
    return any(line.strip(b"\0 \t\xef\xbb\xbf\xff\xfe")[:1] not in (b"", b"#") for line in whole_lines)


def parse_json(text: str | bytes, **options: Any) -> object:
    """Parse JSON from text, or from bytes in any UTF. Raises ValueError with a message for the user."""
    try:
        return json.loads(text, **options)
    except json.JSONDecodeError as error:
        location = f"line {error.lineno}, " if "\n" in error.doc.strip() else ""
        raise ValueError(f"invalid JSON: {error.msg} at {location}character {error.colno}") from None
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF8) from None
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


class VerbatimNumber(str):
    """A JSON number kept as its source text, so that 1.10 does not become 1.1."""

    __slots__ = ()


shared_number = lru_cache(maxsize=4096)(VerbatimNumber)
"""Creates a `VerbatimNumber`. Equal ones are shared, or a list of digits would take 50 times its size in memory."""


def parse_document(text: str | bytes) -> object:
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
