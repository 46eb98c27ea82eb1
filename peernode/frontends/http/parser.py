"""Parses the requests of one HTTP/1.1 connection (RFC 9112) with httptools, a binding of the parser of Node.js.

httptools cannot pause, and skips the body of a request with an Upgrade header, which Java's client sends by default.
It therefore never sees the stream as a whole: each head and each chunked body gets a parser of its own. Pipelined
requests stay in the buffer as bytes until their turn.
"""

import re
from http import HTTPStatus
from typing import NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from peernode.protocol.errors import RequestError

from ...limits import HTTP_HEAD_BYTES_MAX
from .messages import HttpError

HEAD_END = re.compile(rb"\n\r?\n")
LINE_FOLD = re.compile(rb"\n[ \t]+")
UNUSUAL_LINE_END = re.compile(rb"\n(?:[ \t]|(?<!\r\n))")
VERB = re.compile(rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
CHUNKED_HEAD = b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
LENGTH_DIGITS_MAX = 20
LINE_BREAK_HINT = "if a password comes from a file, remove any carriage return or line break from it"


class RequestHead(NamedTuple):
    """A request line and its headers, whose names are in lower case. Repeated headers are joined with commas."""

    verb: str
    target: str
    headers: dict[str, str]
    length: int | None
    """The size of the body, or None if it is chunked."""
    is_http_1_0: bool
    keeps_alive: bool


class RequestParser:
    """Takes the heads and bodies of requests from `buffer`, to which the caller appends. Raises `HttpError`."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        self._searched_bytes = 0
        self._unread: int | ChunkedBody = 0
        """The decoder of the current body, or the number of its bytes that are still to come."""

    def take_head(self) -> RequestHead | None:
        """Return the next head, or None if it is incomplete. The previous body must have been taken."""
        if not self.buffer:
            return None
        if (end := HEAD_END.search(self.buffer, self._searched_bytes, HTTP_HEAD_BYTES_MAX)) is None:
            if not VERB.match(self.buffer, 0, 1):  # a client that has sent a TLS handshake would wait
                raise malformed("the request line is malformed")
            if len(self.buffer) > HTTP_HEAD_BYTES_MAX:
                raise malformed("the headers are too long", status=HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
            self._searched_bytes = max(0, len(self.buffer) - 2)
            return None
        head = parse_head(bytes(self.buffer[: end.end()]))
        del self.buffer[: end.end()]
        self._searched_bytes = 0
        self._unread = ChunkedBody() if head.length is None else head.length
        return head

    def take_body(self, body: bytearray) -> bool:
        """Append to `body` what has arrived of the current request's body, and return whether it is complete."""
        if isinstance(self._unread, ChunkedBody):
            return self._unread.decode(self.buffer, body)
        body += (part := self.buffer[: self._unread])
        del self.buffer[: len(part)]
        self._unread -= len(part)
        return not self._unread


class HeadFields:
    """Collects what httptools finds in a head."""

    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[str, str] = {}

    def on_url(self, target: bytes) -> None:
        self.target = target

    def on_header(self, raw_name: bytes, raw_value: bytes) -> None:
        name, value = raw_name.decode("ascii").lower(), raw_value.decode("latin-1").rstrip(" \t")
        self.headers[name] = f"{self.headers[name]}, {value}" if name in self.headers else value


def parse_head(head: bytes) -> RequestHead:
    """Parse a complete head. Lines may be folded, or end without a CR (RFC 9112, 2.2 and 5.2)."""
    verb, _, rest = head.partition(b" ")
    if UNUSUAL_LINE_END.search(rest):
        rest = LINE_FOLD.sub(b" ", rest.replace(b"\r\n", b"\n")).replace(b"\n", b"\r\n")
    parser = HttpRequestParser(fields := HeadFields())
    parser.set_dangerous_leniencies(lenient_chunked_length=True)
    headers, cause = fields.headers, ""
    try:
        parser.feed_data(b"GET " + rest)  # httptools would refuse an unknown verb, which deserves a 405
    except HttpParserUpgrade:
        pass
    except HttpParserError as error:
        cause = str(error)  # a fixed text, which cannot contain a password
    if (coding := headers.get("transfer-encoding")) is not None and coding.lower() != "chunked":
        raise malformed("the only supported transfer coding is chunked", status=HTTPStatus.NOT_IMPLEMENTED)
    version, length = parser.get_http_version(), headers.get("content-length", "0")
    if cause or len(length) > LENGTH_DIGITS_MAX:
        raise malformed(cause or "Content-Length is too long", LINE_BREAK_HINT if version == "1.1" else "")
    if version not in ("1.1", "1.0") or not VERB.fullmatch(verb) or not fields.target.isascii():
        raise malformed("the request line is malformed")
    is_http_1_0 = version == "1.0"
    if "," in headers.get("host", "") or not (is_http_1_0 or "host" in headers):
        raise malformed("it needs exactly one Host header")
    # A proxy may have found another end of such a request, so nothing after it can be trusted (RFC 9112, 6.1).
    is_ambiguous = coding is not None and "content-length" in headers
    keeps_alive = not (is_http_1_0 or is_ambiguous or "close" in headers.get("connection", "").lower())
    size = int(length) if coding is None else None
    return RequestHead(verb.decode(), fields.target.decode(), headers, size, is_http_1_0, keeps_alive)


class ChunkedBody:
    """Decodes one chunked body, and discards its extensions and trailers."""

    def __init__(self) -> None:
        self._chunks = ChunkData()
        self._parser = HttpRequestParser(self._chunks)
        self._parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
        self._parser.feed_data(CHUNKED_HEAD)
        self._framing_bytes = 0
        """The number of bytes since the last data."""

    def decode(self, buffer: bytearray, body: bytearray) -> bool:
        """Move data from `buffer` to `body`, and return whether the body is complete."""
        self._chunks.body = body
        while buffer and not self._chunks.is_complete:
            # The body ends with an empty line, so stop at each of them.
            end, size = buffer.find(b"\n", 0, 2) + 1 or buffer.find(b"\n\r\n") + 1 or len(buffer), len(body)
            try:
                self._parser.feed_data(buffer[:end])
            except HttpParserError, HttpParserUpgrade:
                raise malformed("a chunk is malformed") from None
            del buffer[:end]
            self._framing_bytes = 0 if len(body) > size else self._framing_bytes + end
            if self._framing_bytes > HTTP_HEAD_BYTES_MAX:
                status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
                raise malformed("the trailers or chunk extensions are too long", status=status)
        return self._chunks.is_complete


class ChunkData:
    """Collects what httptools finds in a chunked body."""

    body: bytearray
    is_complete = False

    def on_body(self, data: bytes) -> None:
        self.body += data

    def on_message_complete(self) -> None:
        self.is_complete = True


def malformed(cause: str, hint: str = "", status: int = HTTPStatus.BAD_REQUEST) -> HttpError:
    text = f"the request is not valid HTTP/1.1, or is too large: {cause}"
    return HttpError(RequestError("invalid", text, hint), status)
