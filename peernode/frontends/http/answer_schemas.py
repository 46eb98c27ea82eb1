"""Derives the JSON schemas of answers for the OpenAPI document, from the annotations of the code that gives them.

A socket method names its answer in `Responder[...]`. A route has the answer of its method, unless its handler returns
`Annotated[HttpResponse, ANSWER]`.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Annotated, Any, NotRequired, TypedDict, get_args, get_type_hints

import msgspec

from peernode.protocol.kv.history.inputs import Kept

from ...api.data.kv import ListedKey, MgetResponse, MissingKey
from ...api.rpc_types import LagFields
from ...method_table import METHOD_TABLE
from ..dispatch import METHODS
from .json_forms import SCHEMA_REFERENCE


class Problem(TypedDict):
    """An error (RFC 9457). Some codes add further fields."""

    title: str
    status: int
    detail: str
    code: str
    hint: str
    retryable: bool


class Written(TypedDict):
    """The fields that the dispatcher adds to the answer of a write."""

    token: str
    history: NotRequired[Kept]


_EITHER_KEY = [{"$ref": SCHEMA_REFERENCE.format(name=kind.__name__)} for kind in (ListedKey, MissingKey)]


class MgetAnswer(LagFields):
    """The keys of `kv.mget`. `next` is the index of the first key that did not fit, or null if all did."""

    items: list[Annotated[Any, msgspec.Meta(extra_json_schema={"anyOf": _EITHER_KEY})]]
    next: int | None


SHARED_TYPES = (Problem, Written, ListedKey, MissingKey)
"""The types to which schemas refer by name."""


def handler_answer(handler: Callable[..., object]) -> object | None:
    """Return the type of answer that a route's handler declares, if any."""
    _, *declared = get_args(get_type_hints(handler, include_extras=True)["return"]) or (None,)
    return declared[0] if declared else None


def method_answer(method: str) -> object:
    """Return the `T` of a method's `Responder[T]`, which is `Callable[[T | ...], None]`."""
    module, _, name = METHOD_TABLE[method].function.rpartition(".")
    _, _, responder, *_ = get_type_hints(getattr(import_module(f"peernode.{module}"), name)).values()
    answer = get_args(get_args(responder)[0][0])[0]
    return MgetAnswer if answer is MgetResponse else answer  # msgspec cannot describe a union of dicts


def with_added_fields(method: str, answer: dict[str, Any], schemas: dict[str, Any]) -> dict[str, Any]:
    """Extend the schema of a method's answer by the fields that the dispatcher adds. `schemas` has the components."""
    spec = METHOD_TABLE.get(method)
    if spec is None or spec.token_param is None or "$ref" not in answer:
        return answer
    own = schemas[answer["$ref"].rpartition("/")[2]]
    names = ("token", "history") if "history" in METHODS[method].params.__struct_fields__ else ("token",)
    added = {name: schemas[Written.__name__]["properties"][name] for name in names}
    required = sorted({*own["required"], *([] if spec.is_read_only else ["token"])})
    return {**own, "properties": own["properties"] | added, "required": required}
