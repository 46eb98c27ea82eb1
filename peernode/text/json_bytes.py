"""Represents byte strings in JSON: as text if they are valid UTF-8, and otherwise as base64."""

from base64 import b64encode
from collections.abc import Mapping
from typing import Any


def as_json(name: str, value: bytes) -> dict[str, str]:
    """Return the JSON field for a byte string: `{name: text}`, or `{name_b64: base64}` if it is not UTF-8."""
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": b64encode(value).decode()}


def jsonable(values: Mapping[str, object]) -> dict[str, Any]:
    """Return a copy of `values` with byte strings converted by `as_json`, including those in lists of dicts."""
    converted: dict[str, Any] = {}
    for name, value in values.items():
        if isinstance(value, bytes):
            converted |= as_json(name, value)
        elif isinstance(value, list):
            converted[name] = [jsonable(item) if isinstance(item, dict) else item for item in value]
        else:
            converted[name] = value
    return converted
