"""Converts between RESP replies and Lua values.

The rules are described at https://redis.io/docs/latest/develop/programmability/lua-api/.
"""

from collections.abc import Callable
from itertools import count, takewhile
from math import isfinite, isnan
from typing import Any

from ....limits import REPLY_BYTES_MAX
from ..resp.encoder import array, bulk, error, number
from ..resp.numbers import INT64_MAX, INT64_MIN, format_double

DEPTH_MAX = 200
"""The maximum nesting of tables in a script's result. A limit is needed because a table can contain itself."""
TOO_DEEP = b"-ERR reached lua stack limit\r\n"


class ReplyTooLarge(Exception):
    """A script's result exceeds the reply size limit.

    Lua's memory limit does not prevent this, because a table can refer to the same string many times.
    """


class LuaConverter:
    """Converts values to and from the worker's Lua runtime, or the daemon's evaluator.

    `table` makes a table from a dict, and `rawget(table, key)` reads one without consulting its metatable.
    `lua_type` returns "table" for a table. `null` is the Lua sentinel that represents JSON null.
    """

    def __init__(
        self,
        table: Callable[[Any], object],
        rawget: Callable[[Any, Any], Any],
        lua_type: Callable[[object], str | None],
        null: object = None,
    ) -> None:
        self.table = table
        self.rawget = rawget
        self._lua_type = lua_type
        self.null = null
        self._reply_bytes = 0

    def from_decoded(self, decoded: object, null: object, levels: int) -> object:
        """Convert decoded JSON or MessagePack to a Lua value.

        Raises `ValueError` if the data is nested more than `levels` deep, or if a key is NaN.
        """
        if isinstance(decoded, list | tuple):
            decoded = dict(enumerate(decoded, 1))
        if isinstance(decoded, dict):
            if not levels:
                raise ValueError("Found too many nested data structures")
            convert = self.from_decoded
            pairs = [
                (convert(key, None, levels - 1), convert(item, null, levels - 1))
                for key, item in decoded.items()
            ]
            if any(type(key) is float and isnan(key) for key, _ in pairs):
                raise ValueError("table index is NaN")  # Lua's own error would deadlock lupa
            return self.table({key: item for key, item in pairs if key is not None})
        if isinstance(decoded, str):
            return decoded.encode(errors="surrogateescape")
        if isinstance(decoded, bool | bytes):
            return decoded
        return float(decoded) if isinstance(decoded, int | float) else null

    def from_reply(self, reply: bytes) -> object:
        return self._parse_value(reply, 0)[0]

    def _parse_value(self, reply: bytes, offset: int) -> tuple[object, int]:
        """Parse the RESP value at `offset`, and return it as a Lua value together with the next offset."""
        end = reply.index(b"\r\n", offset)
        kind = reply[offset : offset + 1]
        line = reply[offset + 1 : end]
        offset = end + 2
        if line == b"-1" and kind in b"$*":
            return False, offset
        if kind in b"$=":
            text, offset = reply[offset : offset + int(line)], offset + int(line) + 2
            formatted = {b"format": text[:3], b"string": text[4:]}
            return text if kind == b"$" else self.table({b"verbatim_string": self.table(formatted)}), offset
        if kind not in b"*~%":
            return self._parse_scalar(kind, line), offset
        items = []
        for _ in range(int(line) * (2 if kind == b"%" else 1)):
            item, offset = self._parse_value(reply, offset)
            items.append(item)
        if kind == b"*":
            return self.table(dict(enumerate(items, 1))), offset
        if kind == b"~":
            return self.table({b"set": self.table(dict.fromkeys(items, True))}), offset
        return self.table({b"map": self.table(dict(zip(items[::2], items[1::2], strict=True)))}), offset

    def _parse_scalar(self, kind: bytes, line: bytes) -> object:
        match kind:
            case b":":
                return float(line)
            case b",":
                return self.table({b"double": float(line)})
            case b"+" | b"-":
                return self.table({b"ok" if kind == b"+" else b"err": line})
        return None

    def to_reply(self, value: object, protocol: int, *, is_resp3: bool) -> bytes:
        """Encode a script's result in the client's RESP version, `protocol`. May raise `ReplyTooLarge`.

        `is_resp3` is true if the script itself has selected RESP3, in which case Lua booleans become boolean
        replies.
        """
        self._reply_bytes = 0
        return self._encode_bounded(value, protocol, is_resp3=is_resp3, depth=0)

    def _encode_bounded(self, value: object, protocol: int, *, is_resp3: bool, depth: int) -> bytes:
        before = self._reply_bytes
        reply = self._encode_value(value, protocol, is_resp3=is_resp3, depth=depth)
        self._reply_bytes = before + len(reply)
        if self._reply_bytes > REPLY_BYTES_MAX:
            raise ReplyTooLarge
        return reply

    def _encode_value(self, value: Any, protocol: int, *, is_resp3: bool, depth: int) -> bytes:
        null = b"$-1\r\n" if protocol == 2 else b"_\r\n"
        if isinstance(value, bool):
            if is_resp3:
                return number(int(value)) if protocol == 2 else b"#t\r\n" if value else b"#f\r\n"
            return number(1) if value else null
        if isinstance(value, int | float):
            return number(int(value) if isfinite(value) and INT64_MIN <= value <= INT64_MAX else INT64_MIN)
        if isinstance(value, bytes):
            return bulk(value)
        if self._lua_type(value) != "table":
            return null
        if depth == DEPTH_MAX:
            return TOO_DEEP

        def encode_item(item: object) -> bytes:
            return self._encode_bounded(item, protocol, is_resp3=is_resp3, depth=depth + 1)

        return self._encode_tagged_table(value, protocol, encode_item) or array(
            [encode_item(item) for item in self.sequence(value)]
        )

    def _encode_tagged_table(self, table: object, protocol: int, encode_item: Any) -> bytes | None:
        """Encode a Lua table whose reply type is given by a field such as `err`, `ok`, `double` or `map`.

        Returns None if the table has no such field.
        """
        if isinstance(text := self.rawget(table, b"err"), bytes):
            return error(decode_text(text).removeprefix("-"))
        if isinstance(text := self.rawget(table, b"ok"), bytes):
            return b"+" + error(decode_text(text))[1:]
        if type(double := self.rawget(table, b"double")) in (int, float):
            return bulk(format_double(double)) if protocol == 2 else b",%b\r\n" % format_double(double)
        if isinstance(text := self.rawget(table, b"big_number"), bytes):
            return (
                bulk(error(decode_text(text))[1:-2]) if protocol == 2 else b"(" + error(decode_text(text))[1:]
            )
        if self._lua_type(verbatim := self.rawget(table, b"verbatim_string")) == "table":
            text_format, text = self.rawget(verbatim, b"format"), self.rawget(verbatim, b"string")
            if isinstance(text_format, bytes) and isinstance(text, bytes):
                return bulk(text) if protocol == 2 else b"=" + bulk(b"%-3.3b:%b" % (text_format, text))[1:]
        if self._lua_type(pairs := self.rawget(table, b"map")) == "table":
            items = [encode_item(item) for pair in pairs.items() for item in pair]
            return array(items) if protocol == 2 else b"%%%d\r\n%b" % (len(items) // 2, b"".join(items))
        if self._lua_type(members := self.rawget(table, b"set")) == "table":
            return (b"*" if protocol == 2 else b"~") + array([encode_item(key) for key in members.keys()])[1:]  # noqa: SIM118
        return None

    def sequence(self, table: object) -> list[Any]:
        """Return the elements of a Lua table from index 1 up to the first nil."""
        return list(
            takewhile(lambda item: item is not None, (self.rawget(table, index) for index in count(1)))
        )


def string_argument(value: object) -> bytes:
    """Return a Lua argument as bytes, coercing a number as Lua does. Raises `TypeError` for other types."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return b"%.14g" % value
    raise TypeError


def number_argument(value: object) -> float:
    """Return a Lua argument as a number, coercing a string as Lua does. Raises `TypeError` otherwise."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    text = string_argument(value)
    try:
        return float.fromhex(text.decode()) if b"x" in text.lower() else float(text)
    except ValueError:
        raise TypeError from None


def decode_text(text: bytes) -> str:
    return text.decode(errors="surrogateescape")
