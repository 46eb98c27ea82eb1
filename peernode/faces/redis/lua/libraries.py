"""What scripts have besides the standard library: `cjson`, `cmsgpack`, `bit` and `redis.sha1hex`.

Each function returns whether it has succeeded, and then its results or what is wrong: no object of Python, not even
an exception, may get into Lua.
"""

from __future__ import annotations

import json
import operator
import struct
from collections.abc import Callable
from functools import partial, reduce
from hashlib import sha1
from math import isfinite
from typing import Any

import msgpack
from lupa.lua51 import lua_type

from ..numbers import LEAST, MOST
from .values import DEPTH_MAX, Values, text_of

SPARSE_SAFE, SPARSE_RATIO = 10, 2
"""A longer array with more gaps than values is refused, as by cjson."""
PACKED_DEPTH_MAX = 16
"""What lies deeper is nil, as in cmsgpack."""
WRONG = (ValueError, TypeError, OverflowError, RecursionError, MemoryError, msgpack.UnpackException)
BITS = 32


def libraries(values: Values) -> dict[bytes, Callable[..., tuple[object, ...]]]:
    """By `library.function`."""
    functions: dict[str, Callable[..., object]] = {
        "redis.sha1hex": sha1hex,
        "cjson.encode": lambda value: as_json(values, value, 0).encode(errors="surrogateescape"),
        "cjson.decode": lambda text: as_value(
            values, json.loads(text_of(word(text)), strict=False), values.null
        ),
        "cmsgpack.pack": lambda first, *more: b"".join(packed(values, it, 0) for it in (first, *more)),
        "cmsgpack.unpack": lambda text: tuple(as_value(values, it, None) for it in unpacked(word(text))),
        "bit.tobit": signed,
        "bit.bnot": lambda it: ~signed(it),
        "bit.band": partial(combined, operator.and_),
        "bit.bor": partial(combined, operator.or_),
        "bit.bxor": partial(combined, operator.xor),
        "bit.lshift": lambda it, by: signed(signed(it) << signed(by) % BITS),
        "bit.rshift": lambda it, by: signed(signed(it) % (1 << BITS) >> signed(by) % BITS),
        "bit.arshift": lambda it, by: signed(it) >> signed(by) % BITS,
        "bit.tohex": tohex,
    }
    return {name.encode(): partial(tried, name, function) for name, function in functions.items()}


def tried(name: str, function: Callable[..., object], *given: object) -> tuple[object, ...]:
    try:
        found = function(*given)
    except WRONG as wrong:
        return False, (f"bad arguments to {name}" if isinstance(wrong, TypeError) else str(wrong)).encode()
    return (True, *found) if isinstance(found, tuple) else (True, found)


def word(value: object) -> bytes:
    """A string, or a number as Lua makes one of it."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return b"%.14g" % value
    raise TypeError


def sha1hex(*given: object) -> bytes:
    if len(given) != 1:
        raise ValueError("wrong number of arguments")
    return sha1(word(given[0]) if given[0] is not None else b"").hexdigest().encode()


def as_json(values: Values, value: Any, depth: int) -> str:
    kind = lua_type(value)
    if depth > DEPTH_MAX:
        raise ValueError(f"Cannot serialise, excessive nesting ({depth})")
    if isinstance(value, bytes):
        return json.dumps(text_of(value), ensure_ascii=False).replace("/", "\\/").replace("\x7f", "\\u007f")
    if value is None or isinstance(value, bool) or kind == "userdata":
        return json.dumps(value if kind is None else None)
    if kind is None and not isfinite(value):
        raise ValueError("Cannot serialise number: must not be NaN or Inf")
    if kind is None:
        return word(value).decode()
    if kind != "table":
        raise ValueError(f"Cannot serialise {kind}: type not supported")
    pairs = list(value.items())
    if pairs and all(type(key) is int and key > 0 for key, _ in pairs):
        length = max(key for key, _ in pairs)
        if length > max(SPARSE_SAFE, SPARSE_RATIO * len(pairs)):
            raise ValueError("Cannot serialise table: excessively sparse array")
        return f"[{','.join(as_json(values, values.at(value, at + 1), depth + 1) for at in range(length))}]"
    fields = (f"{as_json(values, word(key), 0)}:{as_json(values, it, depth + 1)}" for key, it in pairs)
    return f"{{{','.join(fields)}}}"


def as_value(values: Values, decoded: object, null: object) -> object:
    """Of what Python has decoded."""
    if isinstance(decoded, list | tuple):
        decoded = dict(enumerate(decoded, 1))
    if isinstance(decoded, dict):
        pairs = ((as_value(values, key, None), as_value(values, it, null)) for key, it in decoded.items())
        return values.table({key: it for key, it in pairs if key is not None})
    if isinstance(decoded, str):
        return decoded.encode(errors="surrogateescape")
    if isinstance(decoded, bool | bytes):
        return decoded
    if isinstance(decoded, int | float):
        return float(decoded)
    return null


def packed(values: Values, value: Any, depth: int) -> bytes:
    packer = msgpack.Packer(use_bin_type=True, unicode_errors="surrogateescape")
    if isinstance(value, float) and not (value.is_integer() and LEAST <= value <= MOST):
        is_short = abs(value) < 1e38 and struct.unpack("f", struct.pack("f", value)) == (value,)
        return bytes(msgpack.packb(value, use_single_float=is_short or abs(value) == float("inf")))
    if isinstance(value, bytes | bool | int | float):
        plain = (
            text_of(value) if isinstance(value, bytes) else value if isinstance(value, bool) else int(value)
        )
        return bytes(packer.pack(plain))
    if lua_type(value) != "table" or depth >= PACKED_DEPTH_MAX:
        return bytes(packer.pack(None))
    pairs, items = list(value.items()), values.sequence(value)
    if len(items) == len(pairs):
        head = packer.pack_array_header(len(items))
    else:
        head, items = packer.pack_map_header(len(pairs)), [it for pair in pairs for it in pair]
    return bytes(head) + b"".join(packed(values, it, depth + 1) for it in items)


def unpacked(text: bytes) -> list[object]:
    unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, use_list=False)
    unpacker.feed(text)
    found, end = [], 0
    for value in unpacker:
        found.append(value)
        end = unpacker.tell()
    if end < len(text):
        raise ValueError("Missing bytes in input.")
    return found


def signed(value: object) -> int:
    """As a number of 32 bits."""
    whole = round(value if isinstance(value, int | float) else float(word(value)))
    return (whole + (1 << BITS - 1)) % (1 << BITS) - (1 << BITS - 1)


def combined(how: Callable[[int, int], int], first: object, *more: object) -> int:
    return reduce(how, map(signed, more), signed(first))


def tohex(value: object, digits: object = 8) -> bytes:
    text = b"%08x" % (signed(value) % (1 << BITS))
    return (text.upper() if signed(digits) < 0 else text)[max(0, 8 - abs(signed(digits))) :]
