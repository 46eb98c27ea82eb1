"""The `cjson` library of Redis scripts: https://www.kyne.com.au/~mark/software/lua-cjson-manual.html."""

import json
import re
from collections.abc import Callable
from functools import partial
from math import isfinite
from typing import Any

from lupa.lua51 import lua_type

from .values import LuaConverter, decode_text, number_argument, string_argument

INT_MAX = (1 << 31) - 1
DEFAULTS: dict[str, tuple[bool | int | bytes, ...]] = {
    "encode_sparse_array": (False, 2, 10),
    "encode_max_depth": (1000,),
    "decode_max_depth": (1000,),
    "encode_number_precision": (14,),
    "encode_keep_buffer": (True,),
    "encode_invalid_numbers": (False,),
    "decode_invalid_numbers": (True,),
}
RANGES = {"encode_sparse_array": range(INT_MAX + 1), "encode_number_precision": range(1, 15)}
SWITCHES: dict[object, bool] = {b"on": True, b"off": False}
STRING_OR_WORD = re.compile(r'"(?:[^"\\]|\\.)*+"?|[\w.+-]+', re.DOTALL)
C_NUMBER = re.compile(
    r"[+-]?(?:0x[\da-f]+|\d+\.?\d*(?:e[+-]?\d+)?|inf(?:inity)?|nan)", re.IGNORECASE | re.ASCII
)


class Cjson:
    """One instance of the Lua `cjson` library. `cjson.new()` creates another, with its own settings."""

    def __init__(self, values: LuaConverter) -> None:
        self._values = values
        self.reset()

    def reset(self) -> None:
        """Restore the default settings."""
        self._settings: dict[str, Any] = dict(DEFAULTS)

    def functions(self) -> dict[str, Callable[..., object]]:
        settings = {name: partial(self._configure, name) for name in DEFAULTS}
        return {"encode": self.encode, "decode": self.decode, **settings}

    def encode(self, value: object) -> bytes:
        return self._encode_value(value, 1).encode(errors="surrogateescape")

    def decode(self, text: object) -> object:
        loads = partial(json.loads, strict=False, parse_int=float, parse_constant=self._parse_constant)
        try:
            decoded = loads(source := decode_text(string_argument(text)))
        except json.JSONDecodeError:
            if not self._settings["decode_invalid_numbers"][0]:
                raise
            decoded = loads(STRING_OR_WORD.sub(_as_json_number, source))
        return self._values.from_decoded(decoded, self._values.null, self._settings["decode_max_depth"][0])

    def _configure(self, name: str, *arguments: object) -> tuple[object, ...]:
        """Update the values of the cjson setting `name`, and return them all. A nil argument keeps its value."""
        if len(arguments) > len(DEFAULTS[name]):
            raise TypeError
        setting = list(self._settings[name])
        for index, value in enumerate(arguments):
            if value is not None:
                setting[index] = _validate_setting(name, DEFAULTS[name][index], value)
        self._settings[name] = tuple(setting)
        return tuple(setting)

    def _parse_constant(self, name: str) -> float:
        if not self._settings["decode_invalid_numbers"][0]:
            raise ValueError(f"Expected value but found invalid number {name}")
        return float(name)

    def _encode_value(self, value: Any, depth: int) -> str:
        kind = lua_type(value)
        if isinstance(value, bytes):
            return (
                json.dumps(decode_text(value), ensure_ascii=False)
                .replace("/", "\\/")
                .replace("\x7f", "\\u007f")
            )
        if value is None or isinstance(value, bool) or kind == "userdata":
            return json.dumps(value if kind is None else None)
        if kind is None:
            return self._encode_number(value)
        if kind != "table":
            raise ValueError(f"Cannot serialise {kind}: type not supported")
        if depth > self._settings["encode_max_depth"][0]:
            raise ValueError(f"Cannot serialise, excessive nesting ({depth})")
        pairs = list(value.items())
        if length := self._array_length([key for key, _ in pairs]):
            items = [
                self._encode_value(self._values.rawget(value, index + 1), depth + 1)
                for index in range(length)
            ]
            return f"[{','.join(items)}]"
        fields = [f"{self._encode_key(key)}:{self._encode_value(item, depth + 1)}" for key, item in pairs]
        return f"{{{','.join(fields)}}}"

    def _encode_key(self, key: object) -> str:
        if isinstance(key, bytes):
            return self._encode_value(key, 0)
        if isinstance(key, int | float) and not isinstance(key, bool):
            return f'"{self._encode_number(key)}"'
        raise ValueError(
            f"Cannot serialise {lua_type(key) or 'boolean'}: table key must be a number or string"
        )

    def _encode_number(self, value: float) -> str:
        (invalid,) = self._settings["encode_invalid_numbers"]
        (precision,) = self._settings["encode_number_precision"]
        if not isfinite(value) and not invalid:
            raise ValueError("Cannot serialise number: must not be NaN or Inf")
        return "null" if not isfinite(value) and invalid == b"null" else f"{value:.{precision}g}"

    def _array_length(self, keys: list[Any]) -> int:
        """Return the length of the JSON array for a Lua table with `keys`, or 0 to encode it as an object."""
        if not keys or not all(type(key) is int and key > 0 for key in keys):
            return 0
        (converts, ratio, safe), length = self._settings["encode_sparse_array"], int(max(keys))
        if not ratio or length <= max(safe, ratio * len(keys)):
            return length
        if not converts:
            raise ValueError("Cannot serialise table: excessively sparse array")
        return 0


def _as_json_number(token: re.Match[str]) -> str:
    """Rewrite a number that cjson accepts and JSON does not, such as `nan`, `+1`, `01` or `0x10`."""
    return json.dumps(number_argument(token[0].encode())) if C_NUMBER.fullmatch(token[0]) else token[0]


def _validate_setting(name: str, default: object, value: object) -> object:
    """Validate and return one value of a cjson setting. Raises `ValueError` if it is out of range.

    The value is an on/off switch if `default` is a boolean, and otherwise an integer.
    """
    if not isinstance(default, bool):
        allowed = RANGES.get(name, range(1, INT_MAX + 1))
        if (integer := int(number_argument(value))) not in allowed:
            raise ValueError(
                f"bad argument to '{name}' (expected integer between {allowed[0]} and {allowed[-1]})"
            )
        return integer
    if isinstance(value, bool) or (name, value) == ("encode_invalid_numbers", b"null"):
        return value
    if not isinstance(value, bytes) or value not in SWITCHES:
        raise ValueError(f"bad argument #1 to '{name}' (invalid option)")
    return SWITCHES[value]
