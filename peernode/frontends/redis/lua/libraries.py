"""The extra Lua libraries of Redis scripts: `cjson`, `cmsgpack`, `struct`, `bit` and `redis.sha1hex`.

Each function exposed to Lua returns a success flag, followed by its results or an error message. No Python object,
not even an exception, may leak into Lua.
"""

import operator
import re
import struct
from collections.abc import Callable
from functools import partial, reduce
from hashlib import sha1
from math import inf, isfinite
from typing import Any

import msgpack
from lupa.lua51 import lua_type

from ..resp.numbers import INT64_MAX, INT64_MIN
from . import structs
from .cjson import Cjson
from .values import LuaConverter, decode_text, number_argument, string_argument

PACKED_DEPTH_MAX = 16
"""The maximum table nesting that `cmsgpack.pack` encodes. Deeper tables become nil, as in the original library."""
UNPACKED_DEPTH_MAX = 1000
ARGUMENT_ERRORS = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)
BITS = 32
UINT64_MAX = (1 << 64) - 1
FLOAT32_MAX = 3.4028234663852886e38


def library_functions(values: LuaConverter, cjson: Cjson) -> dict[bytes, Callable[..., tuple[object, ...]]]:
    """Return the Python functions to expose to Lua, by qualified name such as `cjson.encode`."""
    functions: dict[str, Callable[..., object]] = {
        "redis.sha1hex": sha1hex,
        **{f"cjson.{name}": function for name, function in cjson.functions().items()},
        "struct.pack": structs.pack,
        "struct.unpack": structs.unpack,
        "struct.size": structs.size,
        "cmsgpack.pack": lambda first, *more: b"".join(
            pack_value(values, value, 0) for value in (first, *more)
        ),
        "cmsgpack.unpack": lambda text: unpack_values(values, text)[1:],
        "cmsgpack.unpack_one": lambda text, offset=None: unpack_limit(values, text, 1, offset),
        "cmsgpack.unpack_limit": partial(unpack_limit, values),
        "bit.tobit": to_int32,
        "bit.bnot": lambda value: ~to_int32(value),
        "bit.band": partial(reduce_bits, operator.and_),
        "bit.bor": partial(reduce_bits, operator.or_),
        "bit.bxor": partial(reduce_bits, operator.xor),
        "bit.lshift": lambda value, by: to_int32(to_int32(value) << to_int32(by) % BITS),
        "bit.rshift": lambda value, by: to_int32(to_int32(value) % (1 << BITS) >> to_int32(by) % BITS),
        "bit.arshift": lambda value, by: to_int32(value) >> to_int32(by) % BITS,
        "bit.rol": rotate_left,
        "bit.ror": lambda value, by: rotate_left(value, -to_int32(by)),
        "bit.bswap": lambda value: int.from_bytes(
            to_int32(value).to_bytes(4, "big", signed=True), "little", signed=True
        ),
        "bit.tohex": tohex,
        "format_integer": format_integer,
        "parse_integer": parse_integer,
    }

    def new_cjson() -> tuple[object, ...]:
        instance_functions = Cjson(values).functions().items()
        return (
            values.table(
                {
                    name.encode(): partial(protected_call, f"cjson.{name}", function)
                    for name, function in instance_functions
                }
            ),
        )

    wrapped = {name.encode(): partial(protected_call, name, function) for name, function in functions.items()}
    return {**wrapped, b"new_cjson": new_cjson}


def protected_call(name: str, function: Callable[..., object], *arguments: object) -> tuple[object, ...]:
    """Call `function` like Lua's `pcall`: return (True, *results), or (False, error message)."""
    try:
        result = function(*arguments)
    except MemoryError:
        return False, b"not enough memory"
    except ARGUMENT_ERRORS as exc:
        return False, (f"bad arguments to {name}" if isinstance(exc, TypeError) else str(exc)).encode()
    return (True, *result) if isinstance(result, tuple) else (True, result)


def sha1hex(*arguments: object) -> bytes:
    if len(arguments) != 1:
        raise ValueError("wrong number of arguments")
    return (
        sha1(string_argument(arguments[0]) if type(arguments[0]) in (bytes, int, float) else b"")
        .hexdigest()
        .encode()
    )


def format_integer(flags: bytes, kind: bytes, number: float) -> bytes:
    """Return what one conversion of `string.format`, such as `%08x`, makes of a number other than 0 on x86-64."""
    number = float(number)  # on 64-bit ARM, lupa passes 2^63 as the integer below it
    is_signed = kind in b"di"
    integer = int(number) if INT64_MIN <= number <= (INT64_MAX if is_signed else UINT64_MAX) else INT64_MIN
    if not is_signed:
        integer, flags = integer & UINT64_MAX, flags.translate(None, b"+ ")
    if b"." in flags:  # with a precision, C ignores the flag 0
        flags = re.sub(rb"^[-+ #0]+", lambda match: match[0].replace(b"0", b""), flags)
    return ((b"%" + flags + kind) % integer).replace(b"0o", b"0")


def parse_integer(text: object, base: object) -> float:
    """Return the result of `tonumber` with a base on x86-64, for a text that Lua accepts. See strtoul(3)."""
    integer = int(string_argument(text), int(number_argument(base)))
    return float(integer & UINT64_MAX if abs(integer) <= UINT64_MAX else UINT64_MAX)


def pack_value(values: LuaConverter, value: Any, depth: int) -> bytes:
    """Encode a Lua value as MessagePack."""
    packer = msgpack.Packer(use_bin_type=True, unicode_errors="surrogateescape")
    if isinstance(value, float) and not (value.is_integer() and INT64_MIN <= value <= INT64_MAX):
        fits_float32 = abs(value) <= FLOAT32_MAX and struct.unpack("f", struct.pack("f", value)) == (value,)
        return bytes(msgpack.packb(value, use_single_float=fits_float32 or abs(value) == float("inf")))
    if isinstance(value, bytes | bool | int | float):
        plain = (
            decode_text(value)
            if isinstance(value, bytes)
            else value
            if isinstance(value, bool)
            else int(value)
        )
        return bytes(packer.pack(plain))
    if lua_type(value) != "table" or depth >= PACKED_DEPTH_MAX:
        return bytes(packer.pack(None))
    pairs, items = list(value.items()), values.sequence(value)
    if len(items) == len(pairs):
        head = packer.pack_array_header(len(items))
    else:
        head, items = packer.pack_map_header(len(pairs)), [item for pair in pairs for item in pair]
    return bytes(head) + b"".join(pack_value(values, item, depth + 1) for item in items)


def unpack_values(
    values: LuaConverter, data: object, limit: float = inf, offset: float = 0
) -> tuple[object, ...]:
    """Decode up to `limit` MessagePack values, starting at `offset`.

    Returns (next offset, *values). The next offset is -1 at the end of the input.
    """
    text = string_argument(data)
    if limit < 0 or offset < 0:
        raise ValueError(f"Invalid request to unpack with offset of {offset:.0f} and limit of {len(text)}.")
    if offset > len(text):
        raise ValueError(f"Start offset {offset:.0f} greater than input length {len(text)}.")
    unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, use_list=False)
    unpacker.feed(text[int(offset) :])
    decoded, end = list[object](), int(offset)
    try:
        while end < len(text) and len(decoded) < limit:
            decoded.append(values.from_decoded(unpacker.unpack(), None, UNPACKED_DEPTH_MAX))
            end = int(offset) + unpacker.tell()
    except msgpack.OutOfData:
        raise ValueError("Missing bytes in input.") from None
    except msgpack.FormatError:
        raise ValueError("Bad data format in input.") from None
    return (end if end < len(text) else -1, *decoded)


def unpack_limit(
    values: LuaConverter, text: object, limit: object, offset: object = None
) -> tuple[object, ...]:
    count, start = int(number_argument(limit)), int(number_argument(offset or 0))
    return unpack_values(values, text, count, start) if count or start else unpack_values(values, text)[1:]


def to_int32(value: object) -> int:
    """Convert a Lua value to a signed 32-bit integer, wrapping around on overflow."""
    integer = round(number) if isfinite(number := number_argument(value)) else 0
    return (integer + (1 << BITS - 1)) % (1 << BITS) - (1 << BITS - 1)


def reduce_bits(operation: Callable[[int, int], int], first: object, *more: object) -> int:
    return reduce(operation, map(to_int32, more), to_int32(first))


def rotate_left(value: object, by: object) -> int:
    """Rotate a 32-bit integer to the left by `by` bits."""
    bits, shift = to_int32(value) % (1 << BITS), to_int32(by) % BITS
    return to_int32((bits << shift | bits >> BITS - shift) % (1 << BITS))


def tohex(value: object, digits: object = 8) -> bytes:
    text = b"%08x" % (to_int32(value) % (1 << BITS))
    return (text.upper() if to_int32(digits) < 0 else text)[max(0, 8 - abs(to_int32(digits))) :]
