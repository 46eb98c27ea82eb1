"""Converts the parameters and results of socket methods to and from JSON, which has no byte strings.

Bytes that are valid UTF-8 are a string. Any bytes can be given in base64, in a field whose name ends in `_b64`. The
same holds for a list of byte strings as a whole.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any

import msgspec

from ...limits import LIST_ELEMENTS_MAX, MESSAGE_VALUES_MAX
from ...text.json_bytes import as_json

BASE64_SUFFIX = "_b64"
WHITESPACE = dict.fromkeys(b" \t\n\r\v\f")
SCHEMA_REFERENCE = "#/components/schemas/{name}"


def to_json_form(value: object) -> object:
    """Return a copy of a result in which the byte strings at every depth are replaced with their JSON form."""
    if isinstance(value, list | tuple):
        return [to_json_form(element) for element in value]
    if not isinstance(value, dict):
        return value
    fields: dict[str, object] = {}
    for name, field in value.items():
        if isinstance(field, bytes):
            fields |= as_json(name, field)
        elif isinstance(field, list | tuple) and field and isinstance(field[0], bytes):
            try:
                fields[name] = [element.decode() for element in field]
            except UnicodeDecodeError:
                fields[name + BASE64_SUFFIX] = [b64encode(element).decode() for element in field]
        else:
            fields[name] = to_json_form(field)
    return fields


def decode_json(document: bytes) -> object:
    """Decode a request body, unless it has more values than a socket message may have. Raises `ValueError`."""
    if count_separators(document) > MESSAGE_VALUES_MAX:
        # Without escaped backslashes and quotes, every second part between quotes is a string.
        parts = document.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 4 * MESSAGE_VALUES_MAX)
        if count_separators(b"".join(parts[::2])) > MESSAGE_VALUES_MAX:
            raise ValueError(f"they have more than {MESSAGE_VALUES_MAX} values")
    return msgspec.json.decode(document)


def count_separators(document: bytes) -> int:
    return sum(map(document.count, (b",", b"[", b"{")))


def from_json_form(fields: Mapping[str, object]) -> dict[str, object]:
    """Decode the `_b64` fields of parameters and of the objects in their lists. Raises `ValueError`."""
    params: dict[str, object] = {}
    for name, field in fields.items():
        if field is None:  # statically typed languages send omitted fields as null
            continue
        if isinstance(field, list | dict) and len(field) > LIST_ELEMENTS_MAX:
            raise ValueError(f"`{name}` has more than {LIST_ELEMENTS_MAX} elements")
        if (plain := name.removesuffix(BASE64_SUFFIX)) in params:
            raise ValueError(f"give only one of `{plain}` and `{plain}{BASE64_SUFFIX}`")
        if plain != name:
            params[plain] = (
                [_decode(name, item) for item in field] if isinstance(field, list) else _decode(name, field)
            )
        elif isinstance(field, list):
            params[name] = [from_json_form(item) if isinstance(item, dict) else item for item in field]
        else:
            params[name] = field
    return params


def json_schemas(types: list[object]) -> tuple[dict[object, Any], dict[str, Any]]:
    """Return the JSON schema of each type, and by name those that they refer to. A bytes field has both forms."""
    outer, schemas = msgspec.json.schema_components(
        types, ref_template=SCHEMA_REFERENCE, schema_hook=lambda _: {"description": "Any value."}
    )
    for schema in schemas.values():
        for name, field in list(schema.get("properties", {}).items()):
            if "default" in field:  # generators take a field with a default for one that is always present
                field["description"] = f"Default: {msgspec.json.encode(field.pop('default')).decode()}"
            if (text := _without_base64(field)) == field:
                continue
            schema["properties"] |= {name: text, name + BASE64_SUFFIX: field}
            if name in schema["required"]:
                schema["required"].remove(name)
                either = [{"required": [required]} for required in (name, name + BASE64_SUFFIX)]
                schema.setdefault("allOf", []).append({"oneOf": either})
    return dict(zip(types, outer, strict=True)), schemas


def _without_base64(schema: Any) -> Any:
    if isinstance(schema, dict):
        return {name: _without_base64(item) for name, item in schema.items() if name != "contentEncoding"}
    return [_without_base64(item) for item in schema] if isinstance(schema, list) else schema


def _decode(name: str, text: object) -> bytes:
    """Decode base64 in either alphabet of RFC 4648, with or without padding and line breaks."""
    if not isinstance(text, str):
        raise ValueError(f"`{name}` must be a string in base64")
    digits = text.translate(WHITESPACE).replace("-", "+").replace("_", "/")
    try:
        return b64decode(digits + "=" * (-len(digits) % 4), validate=True)
    except ValueError:
        raise ValueError(f"`{name}` is not valid base64") from None
