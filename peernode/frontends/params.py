"""Parses named or positional RPC parameters, tolerating the encodings of different client languages."""

from collections.abc import Callable
from functools import cache, partial
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec

from ..api.rpc_types import Params

Conversion = Callable[[object], object]

SCALAR_TYPES = (bytes, str, int, bool)
"""The scalar parameter types. A value that arrives with its declared scalar type needs no conversion."""
_PASSTHROUGH_TYPES = (bytes,)
"""Types that msgspec must not convert from strings. By default it decodes a string to bytes as base64."""


def parse_params[P: Params](params_type: type[P], params: object) -> P:
    """Validate a client's raw parameters and convert them to an instance of `params_type`.

    Raise `msgspec.ValidationError` or `TypeError`, with a message for the client, if they are invalid.
    """
    values = by_name(params_type, params)
    if type(values.get("key")) is str:  # this is frequent, and a failed conversion is slow
        values = encode_text(params_type, values)
    try:
        return msgspec.convert(values, params_type, builtin_types=_PASSTHROUGH_TYPES)
    except msgspec.ValidationError:
        return msgspec.convert(
            coerce_params(params_type, values), params_type, builtin_types=_PASSTHROUGH_TYPES
        )


def coerce_params(params_type: type[Params], values: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters with language-specific encodings coerced to the types that validation expects.

    None values are dropped, integral floats become ints, and strings in bytes fields are encoded as UTF-8.
    """
    for name, convert in list_converters(params_type):
        if isinstance(elements := values.get(name), list):  # validation rejects non-lists later
            values = {**values, name: [convert(element) for element in elements]}
    if None in values.values():  # statically typed languages send omitted fields as nil
        values = {name: value for name, value in values.items() if value is not None}
    # Some JavaScript libraries send integers of 2^32 and above as floats.
    if float in map(type, values.values()):
        values = {name: as_int(value) for name, value in values.items()}
    return encode_text(params_type, values)


def encode_text(params_type: type[Params], values: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters with the strings in bytes fields encoded as UTF-8."""
    for name in bytes_fields(params_type):
        if isinstance(values.get(name), str):
            values = {**values, name: as_bytes(values[name])}
    return values


def by_name(params_type: type[Params], params: object) -> dict[str, Any]:
    """Return the parameters as a map, given a map, a list with one map, or a list of positional values."""
    if isinstance(params, list):
        if len(params) == 1 and isinstance(params[0], dict):
            return params[0]
        fields = params_type.__struct_encode_fields__
        if len(params) > len(fields):
            raise TypeError(f"expected at most {len(fields)} parameters: {', '.join(fields)}")
        return dict(zip(fields, params, strict=False))
    if isinstance(params, dict):
        return params
    raise TypeError("parameters must be a map, or a list of positional values")


def as_bytes(value: object) -> object:
    """Encode a string as UTF-8. Return other values unchanged, for validation to accept or reject."""
    return value.encode() if isinstance(value, str) else value


def as_int(value: object) -> object:
    """Convert a float with an integral value to an int. Return other values unchanged."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def as_int_each(value: object) -> object:
    """Convert the integral floats in a list, such as an event cursor, to ints. Leave non-lists unchanged."""
    return [as_int(element) for element in value] if isinstance(value, list) else value


@cache
def scalar_fields(params_type: type[Params]) -> dict[str, type]:
    """Return the scalar fields of a parameter class, as a map from field name to bytes, str, int or bool."""
    types = ((field.encode_name, scalar_type(field.type)) for field in msgspec.structs.fields(params_type))
    return {name: scalar for name, scalar in types if scalar is not None}


def scalar_type(annotation: Any) -> type | None:
    """Return the scalar type of an annotation, ignoring `Annotated` and `| None`; None if not a scalar."""
    if get_origin(annotation) is Annotated:
        return scalar_type(get_args(annotation)[0])
    if get_origin(annotation) is UnionType:
        alternatives = [element for element in get_args(annotation) if element is not type(None)]
        return scalar_type(alternatives[0]) if len(alternatives) == 1 else None
    return annotation if annotation in SCALAR_TYPES else None


@cache
def bytes_fields(params_type: type[Params]) -> tuple[str, ...]:
    """Return the names of a parameter class's bytes fields, for which clients may also send strings."""
    return tuple(f.encode_name for f in msgspec.structs.fields(params_type) if bytes in plain_types(f.type))


def plain_types(annotation: Any) -> list[Any]:
    """Return the alternatives of an annotation, without any `Annotated` around or inside its union."""
    if get_origin(annotation) is Annotated:
        return plain_types(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return [plain for alternative in get_args(annotation) for plain in plain_types(alternative)]
    return [annotation]


@cache
def list_converters(params_type: type[Params]) -> tuple[tuple[str, Conversion], ...]:
    """Return (field name, element converter) for each list parameter whose elements need conversion."""
    converters = (
        (field.encode_name, converter_for(element_type(field.type)))
        for field in msgspec.structs.fields(params_type)
    )
    return tuple((name, convert) for name, convert in converters if convert is not None)


def element_type(annotation: Any) -> Any:
    """Return the element type of a list or tuple annotation, or None for any other annotation."""
    return next(
        (get_args(member)[0] for member in plain_types(annotation) if get_origin(member) in (list, tuple)),
        None,
    )


def converter_for(annotation: Any) -> Conversion | None:
    """Return the function that converts a list element to the given type, or None if none is needed."""
    if bytes in plain_types(annotation):
        return as_bytes
    if isinstance(annotation, type) and issubclass(annotation, Params):
        return partial(parse_params, annotation)
    return as_int_each if get_origin(annotation) is tuple else None
