"""Limits the texts in the parameters of all RPC methods, before permissions are checked or a method sees them."""

from collections.abc import Iterator
from functools import cache
from typing import Any, get_args
from unicodedata import is_normalized

import msgspec

from peernode.protocol.errors import RequestError

from ..api.rpc_types import Params
from ..limits import TEXT_CHARS_MAX, UNNORMALIZED_CHARS_MAX

LONG_TEXTS = frozenset({"after", "after_token", "from", "context", "error", "problems"})
"""The text parameters that are exempt. They are never normalized, and their methods limit them where necessary."""


def check_sizes(params: Params) -> RequestError | None:
    """Return an error if the texts in a request are too long for a method to normalize, parse or repeat them."""
    reordering_steps = 0
    for name, text in texts_in(params, ""):
        if len(text) > TEXT_CHARS_MAX:
            return RequestError(
                "too_large", f"`{name}` has {len(text)} characters, which is too long", "shorten it"
            )
        if not (text.isascii() or is_normalized("NFKC", text)):
            reordering_steps += len(text) ** 2
            if reordering_steps > UNNORMALIZED_CHARS_MAX**2:
                hint = "shorten it, or send it in the Unicode form NFKC"
                return RequestError("too_large", f"`{name}` has too much text that is not normalized", hint)
    return None


def texts_in(value: object, name: str) -> Iterator[tuple[str, str]]:
    """Yield the limited texts in the parameter `name`, each with the name of its own parameter."""
    if isinstance(value, str):
        yield name, value
    elif isinstance(value, Params):
        for field in text_fields(type(value)):
            yield from texts_in(getattr(value, field), field)
    elif isinstance(value, list | tuple | dict):
        for element in value.items() if isinstance(value, dict) else value:
            yield from texts_in(element, name)


@cache
def text_fields(params_type: type[Params]) -> tuple[str, ...]:
    """Return the attributes of a parameter class that can contain limited text, at any depth."""
    fields = msgspec.structs.fields(params_type)
    return tuple(
        field.name for field in fields if field.encode_name not in LONG_TEXTS and has_text(field.type)
    )


def has_text(annotation: Any) -> bool:
    if isinstance(annotation, type) and issubclass(annotation, Params):
        return bool(text_fields(annotation))
    return annotation is str or any(map(has_text, get_args(annotation)))
