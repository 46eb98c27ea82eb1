"""The server side of MessagePack-RPC: parses a byte stream into messages, and builds responses.

This module has no I/O, flow control or timing. The client side is `client/transport/rpc.py`.
"""

from typing import Any

import msgpack
import msgspec

from peernode.protocol.errors import RequestError

from ...limits import ECHOED_CHARS_MAX, MESSAGE_BYTES_MAX, RECEIVE_BYTES_MAX, SMALL_MESSAGE_BYTES
from ...method_table import UNKNOWN_REQUEST_ID
from .unpacker import ESCAPES, ValueCounter, new_unpacker, restore_bytes, unpack_counting

REQUEST = 0
RESPONSE = 1
NOTIFICATION = 2
TOO_LARGE = f"the request is larger than the limit of {MESSAGE_BYTES_MAX} bytes"
PARSE_ERRORS = (ValueError, TypeError, RecursionError, msgpack.UnpackException)

Message = tuple[object, ...]

encode = msgspec.msgpack.Encoder().encode


class RpcProtocolError(Exception):
    """A client sent malformed or oversized input. It is sent the reason, and its connection is closed."""

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(reason)
        self.code, self.reason = code, reason


class RpcMessageParser:
    """Incrementally parses one client's byte stream into MessagePack messages.

    Decoded objects can take a hundred times the size of their encoding. An incomplete message is therefore kept as
    bytes, and decoded only when its end has arrived. Raises `RpcProtocolError` if the input is not valid MessagePack
    or a message is too large.
    """

    def __init__(self) -> None:
        self._unpacker = new_unpacker()
        self._fed_bytes = self._parsed_bytes = 0
        """The number of bytes fed to the current unpacker, and the offset where its last complete message ends."""
        self._chunks: list[bytes] = []
        """The input that ends with the bytes which are not parsed yet."""
        self._is_skipping = False
        """Whether the unpacker only looks for the end of the current message."""

    @property
    def pending_bytes(self) -> int:
        """The number of bytes received after the end of the last parsed message."""
        return self._fed_bytes - self._parsed_bytes

    @property
    def room_bytes(self) -> int:
        """How much to read next. Reads grow with a large message, within the limit of the unpacker's buffer."""
        return max(RECEIVE_BYTES_MAX, min(self.pending_bytes, MESSAGE_BYTES_MAX - self.pending_bytes))

    def feed(self, chunk: bytes) -> None:
        if not chunk:
            return
        if self._fed_bytes == self._parsed_bytes:
            self._chunks = [chunk]
        elif len(self._chunks[-1]) < SMALL_MESSAGE_BYTES:
            self._chunks[-1] += chunk
        else:
            self._chunks.append(chunk)
        self._fed_bytes += len(chunk)
        try:
            self._unpacker.feed(chunk)
        except msgpack.BufferFull:
            raise RpcProtocolError("too_large", TOO_LARGE) from None

    def next(self) -> tuple[Any, int] | None:
        """Return the next complete message and its size in bytes, or None if more input is needed."""
        if self._parsed_bytes == self._fed_bytes:
            if len(self._chunks) > 1 or (self._chunks and len(self._chunks[0]) > RECEIVE_BYTES_MAX):
                self._restart(is_skipping=False)  # the unpacker's buffer has grown, and never shrinks
            return None  # avoid the unpacker's exception, which costs more than parsing a small message
        try:
            if self._is_skipping:
                message, size = self._finish_skipping()
            else:
                message, end = self._unpacker.unpack(), self._unpacker.tell()
                size, self._parsed_bytes = end - self._parsed_bytes, end
            if ESCAPES.count:
                ESCAPES.count, message = 0, restore_bytes(message, ValueCounter())
        except msgpack.OutOfData:
            ESCAPES.count = 0
            if self.pending_bytes > MESSAGE_BYTES_MAX:
                raise RpcProtocolError("too_large", TOO_LARGE) from None
            if not self._is_skipping:
                self._restart(is_skipping=True)
            return None
        except PARSE_ERRORS as error:
            ESCAPES.count = 0
            reason = str(error) or type(error).__name__
            raise RpcProtocolError("invalid", f"the message cannot be decoded: {reason}") from None
        if size > MESSAGE_BYTES_MAX:
            raise RpcProtocolError("too_large", TOO_LARGE)
        return message, size

    def _finish_skipping(self) -> tuple[object, int]:
        """Decode the message that has arrived in parts. Raises `msgpack.OutOfData` if it is still incomplete."""
        self._unpacker.skip()
        if (size := self._unpacker.tell()) > MESSAGE_BYTES_MAX:
            raise RpcProtocolError("too_large", TOO_LARGE)
        received = b"".join(self._chunks)
        self._chunks, self._parsed_bytes = [received], size
        self._restart(is_skipping=False)
        return unpack_counting(memoryview(received)[:size]), size

    def _restart(self, *, is_skipping: bool) -> None:
        """Give the bytes that are not parsed yet to a new unpacker."""
        pending = b"".join(self._chunks)[-self.pending_bytes :] if self.pending_bytes else b""
        self._unpacker, self._is_skipping = new_unpacker(), is_skipping
        self._fed_bytes = 0
        self._parsed_bytes = 0
        self._chunks = []
        self.feed(pending)


def response(request_id: int, outcome: object) -> Message:
    if isinstance(outcome, RequestError):
        return RESPONSE, request_id, _error_fields(outcome), None
    return RESPONSE, request_id, None, outcome


def connection_error(error: RequestError) -> Message:
    """Build an error response that concerns the whole connection rather than one request."""
    return response(UNKNOWN_REQUEST_ID, error)


def as_text(method: str | bytes) -> str:
    """Return a method name as a string. Some client libraries send it as bytes. A long one is cut off."""
    method = method[:ECHOED_CHARS_MAX]
    return method.decode(errors="backslashreplace") if isinstance(method, bytes) else method


def _error_fields(error: RequestError) -> dict[str, object]:
    return {
        "code": error.code,
        "message": error.message,
        "hint": error.hint,
        "retryable": error.retryable,
        **dict(error.details),
    }
