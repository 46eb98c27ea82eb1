"""Tests how an HTTP connection frames unusual and malformed requests, however their bytes are split."""

import socket
from contextlib import closing, suppress
from math import inf

import pytest
import trio
from trio.testing import MockClock

from peernode.frontends.http.client_stream import ClientStream
from peernode.frontends.http.config import HttpConfig
from peernode.frontends.http.connection import HttpConnection, HttpDisconnected
from peernode.frontends.http.messages import HttpError, HttpResponse
from peernode.frontends.http.session import HttpSession
from peernode.limits import HTTP_HEAD_BYTES_MAX, HTTP_WAIT_S
from peernode.runtime.connection_limit import Permits, Slot

BODY_BYTES_MAX = 100
GET = b"GET /a HTTP/1.1\r\nHost: h\r\n"
PUT = b"PUT /a HTTP/1.1\r\nHost: h\r\n"
NEXT = b"GET /next HTTP/1.1\r\nHost: h\r\n\r\n"
"""Follows each request. It is served only if the connection stays open, and the request has ended where it should."""
H2C = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n"
LENGTH, CHUNKED = b"Content-Length: 5\r\n", b"Transfer-Encoding: chunked\r\n"
HELLO, CHUNKS = b"\r\nhello", b"\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"
EXPECT = b"Expect: 100-Continue\r\n"
TOO_LONG = b"x" * (2 * HTTP_HEAD_BYTES_MAX + 1)
GOT, STORED = ["GET /a", "GET /next"], ["PUT /a hello", "GET /next"]

AS_IN_RELEASE_1 = {
    "plain": (GET + b"\r\n", GOT),
    "length": (PUT + LENGTH + HELLO, STORED),
    "chunks": (PUT + CHUNKED + CHUNKS, STORED),
    "pipeline": ((PUT + CHUNKED + CHUNKS + PUT + LENGTH + HELLO) * 2, ["PUT /a hello"] * 3 + STORED),
    "upgrade with length and chunks": (PUT + H2C + LENGTH + CHUNKED + CHUNKS, ["PUT /a hello"]),
    "upgrade, then close": (GET + b"Connection: upgrade, close\r\nUpgrade: h2c\r\n\r\n", ["GET /a"]),
    "GET with a body": (GET + LENGTH + HELLO, ["GET /a hello", "GET /next"]),
    "PUT without a length": (PUT + b"\r\n", ["PUT /a", "GET /next"]),
    "request as a body": (PUT + b"Content-Length: %d\r\n\r\n" % len(NEXT), [f"PUT /a {NEXT.decode()}"]),
    "last chunk as data": (
        PUT + CHUNKED + b"\r\n7\r\n\r\n0\r\n\r\n\r\n0\r\n\r\n",
        ["PUT /a \r\n0\r\n\r\n", "GET /next"],
    ),
    "close": (GET + b"Connection: Close\r\n\r\n", ["GET /a"]),
    "expect": (PUT + EXPECT + LENGTH + HELLO, [100, *STORED]),
    "expect with chunks": (PUT + EXPECT + CHUNKED + CHUNKS, [100, *STORED]),
    "expect with too much": (PUT + EXPECT + b"Content-Length: 101\r\n\r\n", [413]),
    "expect in 1.0": (b"PUT /a HTTP/1.0\r\n" + EXPECT + LENGTH + HELLO, ["PUT /a hello"]),
    "unknown expectation": (PUT + b"Expect: more\r\n" + LENGTH + HELLO, STORED),
    "1.0": (b"GET /a HTTP/1.0\r\n\r\n", ["GET /a"]),
    "1.0 with keep-alive": (b"GET /a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", ["GET /a"]),
    "1.0 with chunks": (b"PUT /a HTTP/1.0\r\n" + CHUNKED + CHUNKS, ["PUT /a hello"]),
    "no version": (b"GET /a\r\n\r\n", [400]),
    "no host": (b"GET /a HTTP/1.1\r\n\r\n", [400]),
    "two hosts": (GET + b"Host: h\r\n\r\n", [400]),
    "empty host": (b"GET /a HTTP/1.1\r\nHost:\r\n\r\n", GOT),
    "HEAD": (b"HEAD /a HTTP/1.1\r\nHost: h\r\n\r\n", ["HEAD /a", "GET /next"]),
    "unknown verb": (b"FETCH /a HTTP/1.1\r\nHost: h\r\n\r\n", ["FETCH /a", "GET /next"]),
    "verb in lower case": (b"get /a HTTP/1.1\r\nHost: h\r\n\r\n", ["get /a", "GET /next"]),
    "malformed verb": (b"G\xc9T /a HTTP/1.1\r\nHost: h\r\n\r\n", [400]),
    "absolute target": (b"GET http://h/a?b HTTP/1.1\r\nHost: h\r\n\r\n", ["GET http://h/a?b", "GET /next"]),
    "asterisk": (b"OPTIONS * HTTP/1.1\r\nHost: h\r\n\r\n", ["OPTIONS *", "GET /next"]),
    "unescaped target": (
        b'GET /{"|\\^%z?[<#` HTTP/1.1\r\nHost: h\r\n\r\n',
        ['GET /{"|\\^%z?[<#`', "GET /next"],
    ),
    "space in the target": (b"GET /a b HTTP/1.1\r\nHost: h\r\n\r\n", [400]),
    "UTF-8 in the target": (b"GET /\xc3\xa9 HTTP/1.1\r\nHost: h\r\n\r\n", [400]),
    "empty line first": (b"\r\n" + GET + b"\r\n", [400]),
    "lines without CR": (b"PUT /a HTTP/1.1\nHost: h\nContent-Length: 5\n\nhello", STORED),
    "1.0 without CR": (b"GET /a HTTP/1.0\n\n", ["GET /a"]),
    "only the empty line without CR": (GET + b"\n", GOT),
    "only the empty line with CR": (b"GET /a HTTP/1.1\nHost: h\n\r\n", GOT),
    "folded header": (GET + b"Note: a\r\n b\r\n\tc\r\n\r\n", ["GET /a [a b c]", "GET /next"]),
    "folded request line": (b"GET /a HTTP/1.1\r\n Host: h\r\n\r\n", [400]),
    "repeated header": (GET + b"Note: a \r\nNOTE:\tb\r\n\r\n", ["GET /a [a, b]", "GET /next"]),
    "empty header": (GET + b"Note:\r\nOther: b\r\n\r\n", ["GET /a []", "GET /next"]),
    "Latin-1 in a header": (GET + b"Note: \xe9\r\n\r\n", ["GET /a [é]", "GET /next"]),
    "space before a colon": (GET + b"Note : a\r\n\r\n", [400]),
    "no colon": (GET + b"Note\r\n\r\n", [400]),
    "no header name": (GET + b": a\r\n\r\n", [400]),
    "CR in a header": (GET + b"Note: a\rb\r\n\r\n", [400]),
    "NUL in a header": (GET + b"Note: a\0b\r\n\r\n", [400]),
    "largest head": (GET + b"Cookie: ".ljust(HTTP_HEAD_BYTES_MAX - len(GET) - 4, b"x") + b"\r\n\r\n", GOT),
    "long header": (GET + b"Cookie: " + TOO_LONG + b"\r\n\r\n", [431]),
    "long target": (b"GET /" + TOO_LONG, [431]),
    "many headers": (GET + b"A: b\r\n" * (len(TOO_LONG) // 6) + b"\r\n", [431]),
    "TLS": (b"\x16\x03\x01\x02\x00", [400]),
    "padded length": (PUT + b"Content-Length: 005 \r\n" + HELLO, STORED),
    "endless length": (PUT + b"Content-Length: " + b"0" * 5000 + b"5\r\n" + HELLO, [400]),
    "negative length": (PUT + b"Content-Length: -5\r\n" + HELLO, [400]),
    "signed length": (PUT + b"Content-Length: +5\r\n" + HELLO, [400]),
    "empty length": (PUT + b"Content-Length:\r\n" + HELLO, [400]),
    "two lengths": (PUT + LENGTH + b"Content-Length: 4\r\n" + HELLO, [400]),
    "large length": (PUT + b"Content-Length: 101\r\n\r\n", [413]),
    "incomplete body": (PUT + b"Content-Length: 100\r\n" + HELLO, [400]),
    "coding in upper case": (PUT + b"Transfer-Encoding: CHUNKED\r\n" + CHUNKS, STORED),
    "unknown coding": (PUT + b"Transfer-Encoding: gzip\r\n" + HELLO, [501]),
    "two codings": (PUT + b"Transfer-Encoding: gzip, chunked\r\n" + CHUNKS, [501]),
    "chunk extension": (PUT + CHUNKED + b"\r\n5;a=b\r\nhello\r\n0\r\n\r\n", STORED),
    "space after a chunk size": (PUT + CHUNKED + b"\r\n5 \r\nhello\r\n0\r\n\r\n", STORED),
    "trailers": (PUT + CHUNKED + CHUNKS[:-2] + b"Note: a\r\n\r\n", STORED),
    "long trailer": (PUT + CHUNKED + CHUNKS[:-2] + b"Note: " + TOO_LONG + b"\r\n\r\n", [431]),
    "long chunk extension": (PUT + CHUNKED + b"\r\n5;" + TOO_LONG + b"\r\nhello\r\n0\r\n\r\n", [431]),
    "malformed chunk size": (PUT + CHUNKED + b"\r\nfive\r\nhello\r\n0\r\n\r\n", [400]),
    "wrong chunk size": (PUT + CHUNKED + b"\r\n4\r\nhello\r\n0\r\n\r\n", [400]),
    "chunks without CR": (PUT + CHUNKED + b"\r\n5\nhello\n0\n\n", [400]),
    "large chunks": (PUT + CHUNKED + b"\r\n" + b"1\r\nx\r\n" * 101 + b"0\r\n\r\n", [413]),
    "incomplete chunk": (PUT + CHUNKED + b"\r\n50\r\nhello", [400]),
}
"""For each case, the bytes of a client, and the requests that are served or the statuses that precede them."""

UNLIKE_RELEASE_1 = {
    "upgrade": (GET + H2C + b"\r\n", GOT),
    "upgrade with a length": (PUT + H2C + LENGTH + HELLO, STORED),
    "upgrade with chunks": (PUT + H2C + CHUNKED + CHUNKS, STORED),
    "chunked twice": (PUT + CHUNKED + CHUNKED + CHUNKS, [400]),
    "empty coding": (PUT + b"Transfer-Encoding:\r\n" + LENGTH + HELLO, [400]),
    "length and chunks": (PUT + LENGTH + CHUNKED + CHUNKS, ["PUT /a hello"]),
    "chunks and length": (PUT + CHUNKED + LENGTH + CHUNKS, ["PUT /a hello"]),
    "equal lengths": (PUT + LENGTH + LENGTH + HELLO, [400]),
    "list of lengths": (PUT + b"Content-Length: 5, 5\r\n" + HELLO, [400]),
    "list of hosts": (b"GET /a HTTP/1.1\r\nHost: g,h\r\n\r\n", [400]),
    "control character in a header": (GET + b"Note: a\x01b\r\n\r\n", [400]),
    "relative target": (b"GET a HTTP/1.1\r\nHost: h\r\n\r\n", [400]),
    "1.2": (b"GET /a HTTP/1.2\r\nHost: h\r\n\r\n", [400]),
    "HTTP/2": (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", [400]),
    "head above the limit": (
        GET + b"Cookie: ".ljust(HTTP_HEAD_BYTES_MAX - len(GET) - 3, b"x") + b"\r\n\r\n",
        [431],
    ),
    "length as a trailer": (PUT + CHUNKED + CHUNKS[:-2] + LENGTH + b"\r\n", [400]),
}
"""Release 1.0, whose parser was h11, closed the connection after an upgrade, and refused the two codings with 501.

It served the other requests, and kept their connections open.
"""

CASES = AS_IN_RELEASE_1 | UNLIKE_RELEASE_1


class ScriptedStream:
    """A client that sends `data` in reads of at most `read_bytes`, and then closes its sending side."""

    def __init__(self, data: bytes, read_bytes: int) -> None:
        self._data, self._read_bytes = bytearray(data), read_bytes
        self.sent: list[bytes] = []

    async def receive_some(self, max_bytes: int) -> bytes:
        part = self._data[: min(max_bytes, self._read_bytes)]
        del self._data[: len(part)]
        return bytes(part)

    async def send_all(self, data: bytes) -> None:
        self.sent.append(data)

    async def send_eof(self) -> None:
        self._data.clear()


async def echo(connection: HttpConnection) -> HttpResponse:
    """Read a request, and return a response that describes it."""
    try:
        head = await connection.read_head()
        body = await connection.read_body(BODY_BYTES_MAX, lambda: None)
    except HttpError as problem:
        return problem.response()
    note = f"[{head.headers['note']}]" if "note" in head.headers else ""
    return HttpResponse(" ".join(filter(None, (head.verb, head.target, note, body.decode()))).encode())


async def outcomes(data: bytes, read_bytes: int) -> list[str | int]:
    stream = ScriptedStream(data, read_bytes)
    connection, bodies, is_open = HttpConnection(stream), [], True
    with suppress(HttpDisconnected):
        while is_open:
            bodies.append((response := await echo(connection)).body.decode())
            is_open = await connection.respond(response)
            assert is_open != (b"\r\nconnection: close\r\n" in stream.sent[-1].lower())
    statuses = [int(sent.split()[1]) for sent in stream.sent]
    return [bodies.pop(0) if status == 200 else status for status in statuses]


@pytest.mark.trio
@pytest.mark.parametrize("name", CASES)
async def test_request_is_framed_alike_however_it_is_split(name: str) -> None:
    """A request has the listed outcome, whether it arrives whole, in small parts or byte by byte."""
    data, expected = CASES[name]
    for read_bytes in (1, 2, 3, 7, 1 << 20) if len(data) < 1000 else (499, 1 << 20):
        assert await outcomes(data + NEXT, read_bytes) == expected, read_bytes


async def sent_for(request: bytes, response: HttpResponse) -> bytes:
    stream = ScriptedStream(request, len(request))
    await echo(connection := HttpConnection(stream))
    await connection.respond(response)
    return b"".join(stream.sent)


@pytest.mark.trio
async def test_response_to_head_has_a_length_and_no_body() -> None:
    """The response to HEAD states the length of the body that it omits."""
    sent = await sent_for(b"HEAD /a HTTP/1.1\r\nHost: h\r\n\r\n", HttpResponse(b"hello"))
    assert sent.endswith(b"\r\ncontent-length: 5\r\n\r\n")


@pytest.mark.trio
@pytest.mark.parametrize(("version", "body"), [(b"1.1", b"5\r\nhello\r\n"), (b"1.0", b"hello")])
async def test_stream_is_chunked_unless_the_client_is_too_old(version: bytes, body: bytes) -> None:
    """A client of HTTP/1.0, as nginx is by default, gets a stream without chunks."""
    response = HttpResponse(stream=lambda write: write(b"hello"))
    head, _, sent = (await sent_for(GET.replace(b"1.1", version) + b"\r\n", response)).partition(b"\r\n\r\n")
    assert (sent, b"transfer-encoding: chunked" in head) == (body, version == b"1.1")


@pytest.mark.trio
@pytest.mark.parametrize("text", ["a\r\nb: c", "a\nb", "a\rb", "a\0", "é"])
async def test_response_header_must_be_printable_ascii(text: str) -> None:
    """A response is not sent if a header's name or value could break its line."""
    for headers in ({"etag": text}, {text: "a"}):
        with pytest.raises(ValueError, match=r"control character|ascii"):
            await sent_for(GET + b"\r\n", HttpResponse(headers=headers))


class SlowStream(ScriptedStream):
    """A client that sends one of `parts` every 50 seconds, and then nothing."""

    def __init__(self, parts: list[bytes], unconnected: socket.socket) -> None:
        super().__init__(b"", 0)
        self._parts, self.socket = list(parts), unconnected

    async def receive_some(self, max_bytes: int) -> bytes:
        await trio.sleep(50 if self._parts else inf)
        return self._parts.pop(0)


PROBE = b"GET /livez HTTP/1.1\r\nHost: h\r\n"


@pytest.mark.trio
@pytest.mark.parametrize(
    ("parts", "last_start_s"),
    [
        ([], 0),
        ([PROBE, b"A: b\r\n", b"\r\n"], 0),
        ([PROBE + LENGTH + b"\r\n", b"h", b"e", b"llo"], 50),
        ([PROBE + b"\r\n"] * 3, 150),
        ([PROBE + LENGTH + b"\r\n", b"hello"], 100),
    ],
    ids=["silent", "slow head", "slow body", "idle after requests", "idle after a body"],
)
async def test_each_head_and_body_has_its_own_deadline(
    parts: list[bytes], last_start_s: int, autojump_clock: MockClock
) -> None:
    """A session ends when it has waited `HTTP_WAIT_S` of virtual time for one head or body, even if bytes arrive."""
    with socket.socket() as unconnected:
        connection, slot = HttpConnection(SlowStream(parts, unconnected)), Slot("client", (), lambda: None)
        await HttpSession(HttpConfig(None, None, frozenset()), None, connection, slot, Permits(1)).serve()
    assert trio.current_time() == last_start_s + HTTP_WAIT_S


@pytest.mark.trio
async def test_client_that_does_not_read_is_given_up(autojump_clock: MockClock) -> None:
    """Sending fails if the socket stays full."""
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with theirs, closing(ClientStream(ours)) as stream, pytest.raises(TimeoutError):
        await stream.send_all(bytes(1 << 22))
