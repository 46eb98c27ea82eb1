"""A minimal Redis client that returns replies as raw RESP bytes."""

import socket
from collections.abc import Iterable

from ...waiting import DEADLINE_S

Request = Iterable[bytes | str | int]


class RespClient:
    """A Redis connection. Calling it sends one request; `ask` pipelines several and returns their replies."""

    def __init__(self, port: int, timeout_s: float = DEADLINE_S) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), timeout_s)
        self._file = self.sock.makefile("rb")

    def ask(self, *requests: Request) -> list[bytes]:
        self.sock.sendall(b"".join(map(encode, requests)))
        return [self.answer() for _ in requests]

    def __call__(self, *arguments: bytes | str | int) -> bytes:
        return self.ask(arguments)[0]

    def answer(self) -> bytes:
        """Read the next reply, including nested elements. Raise EOFError if the connection is closed."""
        line = self._file.readline()
        if not line:
            raise EOFError
        kind, rest = line[:1], line[1:-2]
        if kind in b"$=" and rest != b"-1":
            return line + self._file.read(int(rest) + 2)
        parts = {b"*": 1, b"~": 1, b">": 1, b"%": 2}.get(kind, 0) * max(
            0, int(rest) if kind in b"*~>%" else 0
        )
        return line + b"".join(self.answer() for _ in range(parts))

    def close(self) -> None:
        self._file.close()
        self.sock.close()

    def __enter__(self) -> RespClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def encode(request: Request) -> bytes:
    arguments = [it if isinstance(it, bytes) else str(it).encode() for it in request]
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(it), it) for it in arguments)


def split_array(reply: bytes) -> list[bytes]:
    """Split a RESP array into its encoded elements."""
    elements, offset = [], reply.index(b"\r\n") + 2
    while offset < len(reply):
        end = end_of(reply, offset)
        elements.append(reply[offset:end])
        offset = end
    return elements


def end_of(reply: bytes, offset: int) -> int:
    """Return the end offset of the RESP value that starts at `offset`."""
    end = reply.index(b"\r\n", offset) + 2
    kind = reply[offset : offset + 1]
    if kind in b":+-_,#":
        return end
    size = int(reply[offset + 1 : end - 2])
    if kind in b"$=":
        return end if size < 0 else end + size + 2
    for _ in range(size * (2 if kind == b"%" else 1)):
        end = end_of(reply, end)
    return end
