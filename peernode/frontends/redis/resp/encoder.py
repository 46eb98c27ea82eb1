"""Encodes the reply types that are identical in RESP2 and RESP3. `RedisSession` encodes those that differ."""

from collections.abc import Sequence

REDIS_VERSION = b"7.4.0"
"""The Redis version reported to clients. Some clients refuse to use client-side caching below 7.4."""

OK = b"+OK\r\n"
PONG = b"+PONG\r\n"
QUEUED = b"+QUEUED\r\n"
ZERO, ONE = b":0\r\n", b":1\r\n"
EMPTY_ARRAY = b"*0\r\n"

EXCERPT_BYTES_MAX = 128

SYNTAX_ERROR = "ERR syntax error"
NOT_INTEGER = "ERR value is not an integer or out of range"
NOT_FLOAT = "ERR value is not a valid float"
WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"


class CommandError(Exception):
    """A command has failed. The message is sent to the client, and starts with a code such as ERR or WRONGTYPE."""


def bulk(value: bytes) -> bytes:
    """Encode a RESP bulk string."""
    return b"$%d\r\n%b\r\n" % (len(value), value)


def number(value: int) -> bytes:
    """Encode a RESP integer."""
    return b":%d\r\n" % value


def simple(text: str) -> bytes:
    """Encode a RESP simple string."""
    return b"+" + text.encode() + b"\r\n"


def array(items: Sequence[bytes]) -> bytes:
    """Encode a RESP array of items that are already encoded."""
    return b"*%d\r\n%b" % (len(items), b"".join(items))


def excerpt(argument: bytes, bytes_max: int = EXCERPT_BYTES_MAX) -> str:
    """Return a client's argument as text for an error message, truncated as Redis truncates it."""
    return argument[:bytes_max].partition(b"\0")[0].decode(errors="surrogateescape")


def error(text: str) -> bytes:
    """Encode a RESP error. Line breaks, which may come from client input, are replaced with spaces."""
    line = text.replace("\r", " ").replace("\n", " ")
    return b"-" + line.encode(errors="surrogateescape") + b"\r\n"
