"""A low-level client of the local socket that sends arbitrary bytes and decodes MessagePack messages."""

import socket
from pathlib import Path
from typing import Any

import msgpack

from ...waiting import DEADLINE_S

ANSWER_BYTES_MAX = 16 << 20


class RawClient:
    """One blocking connection, with a deadline on every read and write."""

    def __init__(self, path: Path, timeout_s: float = DEADLINE_S) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(timeout_s)
        self.sock.connect(str(path))
        self._unpacker = msgpack.Unpacker(raw=False, max_buffer_size=ANSWER_BYTES_MAX)

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def send(self, raw: bytes) -> None:
        """Send bytes, ignoring a disconnect so that the daemon's final error can still be read."""
        try:
            self.sock.sendall(raw)
        except BrokenPipeError, ConnectionResetError:
            pass

    def ask(self, method: str, params: object = None, number: int = 1) -> list[Any]:
        """Send one request and return the full response: [1, request id, error, result]."""
        self.send(request(method, params, number))
        answer = self.receive()
        assert answer is not None, "the daemon hung up"
        return answer

    def receive(self) -> list[Any] | None:
        """Return the next message, or None if the daemon has closed the connection."""
        while True:
            for message in self._unpacker:
                return list(message)
            try:
                chunk = self.sock.recv(1 << 20)
            except ConnectionResetError:
                return None
            if not chunk:
                return None
            self._unpacker.feed(chunk)

    def receive_all(self) -> list[list[Any]]:
        """Return all messages that arrive until the daemon closes the connection."""
        messages = []
        while (message := self.receive()) is not None:
            messages.append(message)
        return messages


def request(method: str, params: object = None, number: int = 1) -> bytes:
    """Encode a MessagePack-RPC request. `params` is a map, or a list of positional parameters."""
    given = params if isinstance(params, list) else [params or {}]
    packed: bytes = msgpack.packb([0, number, method, given])
    return packed
