"""An incremental parser for Redis requests, which are arrays of bulk strings or inline commands.

Every length is validated before memory is allocated for it. An argument that exceeds the value size limit is
discarded as it arrives, and its request is returned as an `OversizedRequest`. The client then gets an error, and
its connection stays usable. The error messages match those of Redis (networking.c: processMultibulkBuffer).
"""

import re
from typing import NamedTuple

from peernode.protocol.limits import VALUE_BYTES_MAX

LINE_BYTES_MAX = 64 * 1024
"""The maximum length of an inline command or of a length header, as in Redis."""
ARGUMENTS_MAX = (1 << 31) - 1
BULK_BYTES_MAX = 512 << 20
"""The longest bulk string that Redis accepts.

An argument within this limit but above peernode's value size limit gets an error reply, and the connection stays
open.
"""
REQUEST_BYTES_MAX = 8 << 20
"""The maximum total size of one request's arguments, counting `ARGUMENT_OVERHEAD_BYTES` extra for each."""
ARGUMENT_OVERHEAD_BYTES = 64
NO_AUTH_ARGUMENTS_MAX, NO_AUTH_BULK_BYTES_MAX = 10, 16 * 1024
"""The limits on argument count and argument size for a client that has not authenticated yet."""

STAR, DOLLAR, ZERO = b"*$0"
LENGTHS = {b"%d" % number: number for number in range(2048)}
"""Small integers by their decimal text. A lookup is faster than parsing."""
SHORT_LINE_BYTES = 8
MATCH_SHORT_REQUEST = re.compile(rb"\*[1-9]\r\n(?:\$\d{1,3}\r\n[^\r]{0,999}+\r\n){1,9}").match
"""The fast-path matcher for a typical request, which has a few short arguments. The caller splits a match at its
line ends, and must still verify the declared count and lengths."""
MATCH_GETS = re.compile(rb"(?:\*2\r\n\$3\r\n(?:GET|get)\r\n\$\d{1,3}\r\n[^\r]{1,999}+\r\n){1,128}").match
"""The fast-path matcher for consecutive pipelined GETs, the most frequent requests, of five lines each.

The caller must still verify the declared key lengths.
"""
SHORT_SET = (
    rb"\*3\r\n\$3\r\n(?:SET|set)\r\n"
    rb"\$\d{1,3}\r\n[^\r]{1,999}+\r\n"  # the key
    rb"\$\d{1,3}\r\n(?![\x80-\xff])[^\r]{0,999}+\r\n"  # the value
)
"""The pattern of a SET without options, which has seven lines. The caller must still verify the declared lengths.

All keys and values that match can be stored: they are short, and no reserved prefix begins with an ASCII character.
"""
MATCH_SETS = re.compile(rb"(?:%b){1,128}" % SHORT_SET).match
MATCH_SOLE_SET = re.compile(SHORT_SET).fullmatch
BULK_HEADERS = [b"$%d" % length for length in range(1000)]
ESCAPES = {ord("n"): 10, ord("r"): 13, ord("t"): 9, ord("b"): 8, ord("a"): 7}


class RespError(Exception):
    """The client sent bytes that are not a valid request, so the connection must be closed."""


class OversizedRequest(NamedTuple):
    """A request that was discarded because it was too large.

    `name` is the command name, or empty if the name itself was too large.
    """

    name: bytes


class RespParser:
    """Parses a client's byte stream into requests: pass bytes to `feed`, then call `next`.

    `is_authenticated` is true if the client has sent the password or none is required. Otherwise stricter size
    limits apply.
    """

    def __init__(self, *, is_authenticated: bool = True) -> None:
        self.is_authenticated = is_authenticated
        self._buffer, self._offset = b"", 0
        self._peeked_end = 0
        """The buffer offset up to which `peek_gets` or `peek_sets` has already scanned."""
        self._arguments: list[bytes] = []
        self._missing_arguments = 0
        """The number of arguments of the current request that have not been read yet."""
        self._bulk_length = -1
        """The length of the argument being read, or -1 if its length header has not been read yet."""
        self._discard_bytes = 0
        """The number of incoming bytes still to be discarded because they belong to an oversized request."""
        self._allowance_bytes = REQUEST_BYTES_MAX
        """How many more bytes the current request may use. Negative if the request is oversized."""

    @property
    def unparsed_bytes(self) -> int:
        """The number of bytes that have been received but not parsed yet."""
        return len(self._buffer) - self._offset

    @property
    def pending_bytes(self) -> int:
        """The memory used by unparsed input and by the arguments of an incomplete request."""
        return (
            len(self._buffer)
            - self._offset
            + (REQUEST_BYTES_MAX - max(0, self._allowance_bytes) if self._missing_arguments else 0)
        )

    @property
    def buffer_bytes(self) -> int:
        """The size of the input buffer, including bytes that have already been parsed."""
        return len(self._buffer)

    def feed(self, chunk: bytes) -> None:
        if self._discard_bytes:
            dropped = min(self._discard_bytes, len(chunk))
            self._discard_bytes -= dropped
            chunk = chunk[dropped:]
        self._buffer = self._buffer[self._offset :] + chunk if self._offset < len(self._buffer) else chunk
        self._offset = self._peeked_end = 0

    def has_short_name(self) -> bool:
        """Return whether the next request may be a GET or a SET, at a fraction of the cost of matching both."""
        return self._buffer.startswith(b"$3\r", self._offset + 4)

    def peek_gets(self) -> list[bytes]:
        """Return the keys of the consecutive GET requests that come next, without consuming them.

        Any of these requests that `consume_gets` does not consume are later returned by `next`.
        """
        if (
            self._missing_arguments
            or self._offset < self._peeked_end
            or (match := MATCH_GETS(self._buffer, self._offset)) is None
        ):
            return []
        self._peeked_end, lines = match.end(), match[0].split(b"\r\n")
        keys = lines[4::5]
        return keys if [*map(BULK_HEADERS.__getitem__, map(len, keys))] == lines[3::5] else []

    def consume_gets(self, count: int, total: int) -> None:
        """Consume the first `count` of the `total` GET requests that `peek_gets` returned."""
        if count == total:
            self._offset = self._peeked_end
        for _ in range(count if count < total else 0):
            self.next()

    def sole_set(self, chunk: bytes) -> tuple[list[bytes], list[bytes]] | None:
        """Return ([key], [value]) if `chunk` is exactly one short SET, and all input before it has been parsed.

        A client without pipelining sends such chunks. If the caller executes the request, it must not `feed` it.
        """
        if (
            not MATCH_SOLE_SET(chunk)
            or self._missing_arguments
            or self._discard_bytes
            or self._offset < len(self._buffer)
        ):
            return None
        key_header, key, value_header, value = chunk.split(b"\r\n")[3:7]
        if key_header != BULK_HEADERS[len(key)] or value_header != BULK_HEADERS[len(value)]:
            return None
        return [key], [value]

    def peek_sets(self) -> tuple[list[bytes], list[bytes]] | None:
        """Return the keys and values of the consecutive short SET requests that come next, if there are any.

        Unless `consume_sets` is called, these requests are later returned by `next`.
        """
        if (
            self._missing_arguments
            or self._offset < self._peeked_end
            or (match := MATCH_SETS(self._buffer, self._offset)) is None
        ):
            return None
        self._peeked_end, lines = match.end(), match[0].split(b"\r\n")
        for at in range(3, len(lines), 7):
            if (
                lines[at] != BULK_HEADERS[len(lines[at + 1])]
                or lines[at + 2] != BULK_HEADERS[len(lines[at + 3])]
            ):
                return None
        return lines[4::7], lines[6::7]

    def consume_sets(self) -> None:
        """Consume all requests that `peek_sets` returned."""
        self._offset = self._peeked_end

    def next(self) -> list[bytes] | OversizedRequest | None:
        """Return the next request, or None if it has not fully arrived. Raises `RespError` if it is malformed."""
        if (
            not self._missing_arguments
            and (short := MATCH_SHORT_REQUEST(self._buffer, self._offset)) is not None
        ):
            lines = short[0].split(b"\r\n")
            arguments = lines[2::2]
            headers = [*map(BULK_HEADERS.__getitem__, map(len, arguments))]
            if headers == lines[1:-1:2] and len(arguments) == lines[0][1] - ZERO:
                self._offset = short.end()
                return arguments
        while not self._missing_arguments:
            if self._offset == len(self._buffer):
                return None
            if self._buffer[self._offset] != STAR:
                words = self._read_inline()
                if words is None or words:
                    return words
            elif not self._read_array_header():
                return None
        return self._read_arguments()

    def _read_array_header(self) -> bool:
        """Read the argument count that starts a request. Return False if it has not fully arrived."""
        end = self._buffer.find(b"\r\n", self._offset, self._offset + SHORT_LINE_BYTES)
        count = LENGTHS.get(self._buffer[self._offset + 1 : end]) if end > 0 else None
        if count is not None:
            self._offset = end + 2
        elif (line := self._read_line("mbulk count string")) is None:
            return False
        else:
            count = try_parse_int(line)
        if count is None or count > ARGUMENTS_MAX:
            raise RespError("invalid multibulk length")
        if count > NO_AUTH_ARGUMENTS_MAX and not self.is_authenticated:
            raise RespError("unauthenticated multibulk length")
        self._missing_arguments = max(0, count)
        self._arguments, self._allowance_bytes = [], REQUEST_BYTES_MAX
        return True

    def _read_arguments(self) -> list[bytes] | OversizedRequest | None:
        """Read the current request's remaining arguments. Return the request, or None if it is incomplete."""
        buffer, arguments = self._buffer, self._arguments
        while self._missing_arguments:
            if self._bulk_length < 0:
                offset = self._offset
                end = buffer.find(b"\r", offset)
                if 0 <= end < len(buffer) - 1 and buffer[offset] == DOLLAR:
                    length = LENGTHS.get(buffer[offset + 1 : end])
                    self._offset = end + 2
                    self._bulk_length = (
                        self._parse_bulk_length(buffer[offset + 1 : end]) if length is None else length
                    )
                elif not self._check_bulk_header():
                    return None
                self._allowance_bytes -= self._bulk_length + ARGUMENT_OVERHEAD_BYTES
            offset, end = self._offset, self._offset + self._bulk_length
            if self._allowance_bytes < 0 or self._bulk_length > VALUE_BYTES_MAX:
                self._allowance_bytes = -1
                self._discard_argument(end + 2)
            elif end + 2 > len(buffer):
                return None
            else:
                arguments.append(buffer[offset:end])
                self._offset = end + 2
            self._bulk_length = -1
            self._missing_arguments -= 1
        if self._allowance_bytes < 0:
            return OversizedRequest(arguments[0] if arguments else b"")
        return arguments

    def _check_bulk_header(self) -> bool:
        """Handle an unreadable bulk string header: return False if it is incomplete, else raise `RespError`."""
        offset = self._offset
        if self._read_line("bulk count string") is None:
            return False
        got = chr(self._buffer[offset])
        raise RespError(f"expected '$', got '{got}'")

    def _parse_bulk_length(self, text: bytes) -> int:
        length = try_parse_int(text)
        if length is None or not 0 <= length <= BULK_BYTES_MAX:
            raise RespError("invalid bulk length")
        if length > NO_AUTH_BULK_BYTES_MAX and not self.is_authenticated:
            raise RespError("unauthenticated bulk length")
        return length

    def _discard_argument(self, end: int) -> None:
        """Discard the argument that ends at offset `end`, and all earlier ones except the command name.

        The name is kept for error reporting.
        """
        del self._arguments[1:]
        self._discard_bytes = max(0, end - len(self._buffer))
        self._offset = min(end, len(self._buffer))

    def _read_line(self, description: str) -> bytes | None:
        """Consume a CRLF-terminated line and return it without its type byte, or None if it is incomplete."""
        end = self._buffer.find(b"\r", self._offset)
        if end < 0 and self.unparsed_bytes > LINE_BYTES_MAX:
            raise RespError(f"too big {description}")
        if end < 0 or end + 2 > len(self._buffer):
            return None
        line, self._offset = self._buffer[self._offset + 1 : end], end + 2
        return line

    def _read_inline(self) -> list[bytes] | None:
        """Read an inline command, which is one line of space-separated words. Return None if it is incomplete."""
        end = self._buffer.find(b"\n", self._offset)
        if end < 0:
            if self.unparsed_bytes > LINE_BYTES_MAX:
                raise RespError("too big inline request")
            return None
        line, self._offset = self._buffer[self._offset : end], end + 1
        words = split_inline(line.removesuffix(b"\r"))
        if words is None:
            raise RespError("unbalanced quotes in request")
        return words


def try_parse_int(text: bytes) -> int | None:
    """Parse a signed 64-bit integer, or return None if `text` is not one.

    As in Redis, spaces, a plus sign and leading zeros are not allowed.
    """
    digits = text.removeprefix(b"-")
    if not digits.isdigit() or len(digits) > 19 or (digits[0] == ZERO and text != b"0"):
        return None
    number = int(text)
    return number if -(1 << 63) <= number < 1 << 63 else None


def split_inline(line: bytes) -> list[bytes] | None:
    """Split an inline command into its possibly quoted arguments. Return None if quotes are unbalanced.

    This follows Redis (sds.c: sdssplitargs).
    """
    words: list[bytes] = []
    offset, end = 0, len(line)
    while True:
        while offset < end and line[offset] in b" \t\n\v\f\r":
            offset += 1
        if offset == end or line[offset] == 0:
            return words
        word = bytearray()
        while offset < end and line[offset] not in b" \t\n\r\0":
            if line[offset] in b"\"'":
                quote_end = _read_quoted(line, offset, word)
                if quote_end is None or (quote_end < end and line[quote_end] not in b" \t\n\v\f\r"):
                    return None
                offset = quote_end
                break
            word.append(line[offset])
            offset += 1
        words.append(bytes(word))


def _read_quoted(line: bytes, offset: int, word: bytearray) -> int | None:
    """Unescape the quoted string that starts at `offset`, and append it to `word`.

    Returns the offset after the closing quote, or None if there is no closing quote.
    """
    quote, end = line[offset], len(line)
    offset += 1
    while offset < end and line[offset] != quote:
        if line[offset] != 0x5C or offset + 1 == end:
            word.append(line[offset])
            offset += 1
        elif quote == 0x27:
            is_quote = line[offset + 1] == quote
            word.append(quote if is_quote else 0x5C)
            offset += 2 if is_quote else 1
        else:
            digits = line[offset + 2 : offset + 4]
            if (
                line[offset + 1] == 0x78
                and len(digits) == 2
                and all(digit in b"0123456789abcdefABCDEF" for digit in digits)
            ):
                word.append(int(digits, 16))
                offset += 4
            else:
                word.append(ESCAPES.get(line[offset + 1], line[offset + 1]))
                offset += 2
    return offset + 1 if offset < end else None
