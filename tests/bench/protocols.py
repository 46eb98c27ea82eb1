"""Pre-encoded benchmark requests for each protocol, with the bytes that identify their responses.

All MessagePack-RPC requests use the same request id, which the daemon only echoes. Every response therefore starts
with known bytes, as in RESP, and the client can count responses without decoding them.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgpack

REQUEST_ID = 0x706E62  # above 65,535, so that it is sent as five bytes
RESPONSE_PREFIX = msgpack.packb([1, REQUEST_ID, None, None])[:-2]

VALUE_BYTES = 100


@dataclass(frozen=True)
class Request:
    """An encoded request. The bytes `success` occur once in a successful response, `error` only in errors."""

    payload: bytes
    success: bytes
    error: bytes


class RequestEncoder(Protocol):
    """Encodes benchmark requests for one protocol. `put_many` counts as one request."""

    def put(self, key: bytes, value: bytes) -> Request: ...
    def get(self, key: bytes) -> Request: ...
    def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> Request: ...
    def put_on(self, others: int, key: bytes, value: bytes) -> Request:
        """Encode a write that is acknowledged only after `others` more nodes have it."""
        ...


class MessagePackRpc:
    """Encodes requests for peernode's local socket."""

    def put(self, key: bytes, value: bytes) -> Request:
        return self.request("kv.put", key=key, value=value)

    def get(self, key: bytes) -> Request:
        return self.request("kv.get", key=key)

    def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> Request:
        return self.request("kv.mput", items=[{"key": key, "value": value} for key, value in items])

    def put_on(self, others: int, key: bytes, value: bytes) -> Request:
        return self.request("kv.put", key=key, value=value, acks=others)

    def request(self, method: str, **params: object) -> Request:
        return Request(
            msgpack.packb([0, REQUEST_ID, method, [params]]),
            RESPONSE_PREFIX + b"\xc0",
            RESPONSE_PREFIX + b"\x84",
        )


class Resp:
    """Encodes Redis requests. Errors and missing keys are detected by a minus sign, which no test data has."""

    def put(self, key: bytes, value: bytes) -> Request:
        return Request(command(b"SET", key, value), b"+OK\r\n", b"-")

    def get(self, key: bytes) -> Request:
        return Request(command(b"GET", key), b"$%d\r\n" % VALUE_BYTES, b"-")

    def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> Request:
        flat = (part for item in items for part in item)
        return Request(command(b"MSET", *flat), b"+OK\r\n", b"-")

    def put_on(self, others: int, key: bytes, value: bytes) -> Request:
        wait = command(b"WAIT", b"%d" % others, b"0")
        return Request(command(b"SET", key, value) + wait, b"\r\n:%d\r\n" % others, b"-")


def command(*parts: bytes) -> bytes:
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)


def joined(requests: Iterable[Request]) -> bytes:
    return b"".join(request.payload for request in requests)


def key_of(number: int) -> bytes:
    return b"key:%010d" % number


def value_of(number: int) -> bytes:
    """Return a value of `VALUE_BYTES` bytes that is unique for `number`."""
    return (b"%010d" % number).ljust(VALUE_BYTES, b".")
