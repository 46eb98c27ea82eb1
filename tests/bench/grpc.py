"""A minimal gRPC client for etcd, with pre-encoded HTTP/2 frames that differ only in their stream id.

As in driver.py, no library encodes or parses anything during a measurement. Incoming frames are only counted: a
successful response is a message (DATA) followed by trailers (HEADERS that end the stream).
"""

import socket
import struct
from collections.abc import Iterator, Sequence
from itertools import count

from .driver import RECEIVE_BYTES, BadResponse

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 0x1, 0x4, 0x1
WINDOW_BYTES = (1 << 31) - 1 - 65535
FRAME = struct.Struct(">HBBBI")
"""An HTTP/2 frame header: length (24 bits, in two fields), type, flags and stream id."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME.pack(len(payload) >> 8, len(payload) & 0xFF, kind, flags, stream) + payload


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a literal header field without indexing (HPACK, RFC 7541, 6.2.2)."""
    return b"\x00" + bytes([len(name)]) + name + bytes([len(value)]) + value


def headers(path: bytes) -> bytes:
    fixed = literal(b":method", b"POST") + literal(b":scheme", b"http") + literal(b":path", path)
    rest = literal(b"content-type", b"application/grpc") + literal(b"te", b"trailers")
    return fixed + literal(b":authority", b"bench") + rest


def field(number: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field: bytes or a nested message."""
    size, length = len(value), bytearray()
    while size > 0x7F:
        length.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([number << 3 | 2]) + bytes(length) + bytes([size]) + value


def put_request(key: bytes, value: bytes) -> bytes:
    return field(1, key) + field(2, value)


class Call:
    """A gRPC request that is pre-encoded except for its stream id."""

    def __init__(self, path: bytes, message: bytes) -> None:
        self._headers = headers(path)
        self._body = b"\x00" + struct.pack(">I", len(message)) + message

    def encode(self, stream: int) -> bytes:
        opening = frame(HEADERS, END_HEADERS, stream, self._headers)
        return opening + frame(DATA, END_STREAM, stream, self._body)


def put(key: bytes, value: bytes) -> Call:
    return Call(b"/etcdserverpb.KV/Put", put_request(key, value))


def get(key: bytes) -> Call:
    """Build a read of one key, which is linearizable by default."""
    return Call(b"/etcdserverpb.KV/Range", field(1, key))


def put_transaction(items: Sequence[tuple[bytes, bytes]]) -> Call:
    """Build an unconditional etcd transaction. `TxnRequest.success` lists `RequestOp`s, whose field 2 is a put."""
    ops = b"".join(field(2, field(2, put_request(key, value))) for key, value in items)
    return Call(b"/etcdserverpb.KV/Txn", ops)


class GrpcConnection:
    """A gRPC connection for the load driver, with one request in flight at a time."""

    def __init__(self, port: int, calls: Iterator[Call]) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port))
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        window = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BYTES))
        self.sock.sendall(PREFACE + frame(SETTINGS, 0, 0) + window)
        self.sock.setblocking(False)
        self._calls, self._streams = calls, count(1, 2)
        self._received = b""
        self._has_message = False
        self.awaited = 0

    def send(self) -> None:
        self.sock.sendall(next(self._calls).encode(next(self._streams)))
        self.awaited = 1

    def receive(self) -> int:
        chunk = self.sock.recv(RECEIVE_BYTES)
        if not chunk:
            raise BadResponse("the server hung up")
        self._received += chunk
        answers = 0
        while len(self._received) >= FRAME.size:
            high, low, kind, flags, _ = FRAME.unpack_from(self._received)
            end = FRAME.size + (high << 8 | low)
            if len(self._received) < end:
                break
            payload, self._received = self._received[FRAME.size : end], self._received[end:]
            answers += self._handle_frame(kind, flags, payload)
        self.awaited -= answers
        return answers

    def _handle_frame(self, kind: int, flags: int, payload: bytes) -> int:
        if kind == GOAWAY:
            raise BadResponse(repr(payload))
        if kind in (SETTINGS, PING) and not flags & ACK:
            self.sock.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
        if kind == DATA:
            self._has_message = True
        if kind != HEADERS or not flags & END_STREAM:
            return 0
        if not self._has_message:
            raise BadResponse(repr(payload))
        self._has_message = False
        return 1
