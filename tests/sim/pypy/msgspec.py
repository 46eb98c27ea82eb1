"""A pure-Python subset of msgspec, enough for `protocol/`. PyPy runs long simulations much faster but lacks
msgspec.

For tests only: it validates less than msgspec and has shorter error messages. The encoded bytes are identical.
"""

from __future__ import annotations

import re
import struct
import sys
from collections.abc import Callable, Iterable
from dataclasses import MISSING, dataclass, field, fields, replace
from enum import Enum
from types import NoneType, SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NewType,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)


class MsgspecError(Exception):
    pass


class DecodeError(MsgspecError):
    pass


class ValidationError(DecodeError):
    pass


class Raw(bytes):
    """Encoded MessagePack that is passed through unchanged."""


class UnsetType:
    """The type of `UNSET`, the value of a field that is left out of the encoding."""


UNSET = UnsetType()


class Meta:
    def __init__(self, **limits: Any) -> None:
        self.limits = limits


@dataclass_transform()
class StructMeta(type):
    """Turns each `Struct` class into a dataclass. The options `array_like` and `tag` control its encoding."""

    __struct_fields__: tuple[str, ...]

    def __new__(
        cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any
    ) -> StructMeta:
        for attribute in namespace.get("__annotations__", {}):
            default = namespace.get(attribute, MISSING)
            if isinstance(default, list | dict | set):
                namespace[attribute] = field(default_factory=default.copy)
        struct_class = super().__new__(cls, name, bases, namespace)
        is_kw_only = options.pop("kw_only", False)  # subclasses do not inherit this option
        options = {**getattr(struct_class, "options", {}), **options}
        struct_class = dataclass(
            kw_only=is_kw_only, order=options.get("order", False), unsafe_hash=options.get("frozen", False)
        )(struct_class)
        struct_class.options = options
        struct_class.__struct_fields__ = tuple(field.name for field in fields(struct_class))
        struct_class.__struct_config__ = SimpleNamespace(tag=struct_class.options.get("tag"))
        return struct_class

    def __init__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **_: Any) -> None:
        super().__init__(name, bases, namespace)


class Struct(metaclass=StructMeta):
    pass


def astuple(struct: Struct) -> tuple[Any, ...]:
    """Return the values of a struct's fields. Unlike `dataclasses.astuple`, this keeps nested structs whole."""
    return tuple(getattr(struct, name) for name in type(struct).__struct_fields__)


# Encoding

Write = Callable[[Any, list[bytes]], None]


def encode(value: Any) -> bytes:
    parts: list[bytes] = []
    write(value, parts)
    return b"".join(parts)


def write(value: Any, parts: list[bytes]) -> None:
    kind = type(value)
    writer = WRITERS.get(kind)
    if writer is None:
        writer = WRITERS[kind] = writer_of(kind)
    writer(value, parts)


def writer_of(kind: type) -> Write:
    if isinstance(kind, StructMeta):
        return struct_writer(kind)
    if issubclass(kind, Enum):
        return lambda value, parts: write(value.value, parts)
    return next(writer for base, writer in WRITERS.items() if issubclass(kind, base))


def struct_writer(kind: StructMeta) -> Write:
    tag = [kind.options["tag"]] if "tag" in kind.options else []
    omitted_defaults = (
        {field.name: field.default for field in fields(kind)} if kind.options.get("omit_defaults") else {}
    )

    def write_array(value: Any, parts: list[bytes]) -> None:
        values = [(name, getattr(value, name)) for name in kind.__struct_fields__]
        while values and values[-1] in omitted_defaults.items():
            values.pop()
        write([*tag, *(it for _, it in values)], parts)

    def write_map(value: Any, parts: list[bytes]) -> None:
        values = {name: getattr(value, name) for name in kind.__struct_fields__}
        write(
            {
                name: it
                for name, it in values.items()
                if it is not UNSET and (name not in omitted_defaults or it != omitted_defaults[name])
            },
            parts,
        )

    return write_array if kind.options.get("array_like") else write_map


def write_int(value: int, parts: list[bytes]) -> None:
    if -32 <= value < 128:
        parts.append((value & 0xFF).to_bytes(1, "big"))
        return
    signed = value < 0
    size = next(size for size in range(4) if -(1 << (8 << size) - 1) <= value < 1 << (8 << size))
    parts.append(bytes([(0xD0 if signed else 0xCC) + size]) + value.to_bytes(1 << size, "big", signed=signed))


def write_length_header(size: int, small: range, first: int, parts: list[bytes]) -> None:
    """Write the MessagePack type and length of a string, binary, array or map.

    `small` is the range of single-byte headers. A larger size takes a type byte from `first` on, plus 1, 2 or 4
    bytes.
    """
    if size < len(small):
        parts.append(bytes([small[size]]))
        return
    power = 0 if size < 1 << 8 and first in (0xC4, 0xD9) else 1 if size < 1 << 16 else 2
    offset = power if first in (0xC4, 0xD9) else power - 1
    parts.append(bytes([first + offset]) + size.to_bytes(1 << power, "big"))


def write_bytes(value: bytes, parts: list[bytes]) -> None:
    write_length_header(len(value), range(0), 0xC4, parts)
    parts.append(bytes(value))


def write_str(value: str, parts: list[bytes]) -> None:
    text = value.encode()
    write_length_header(len(text), range(0xA0, 0xC0), 0xD9, parts)
    parts.append(text)


def write_array(value: Iterable[Any], parts: list[bytes]) -> None:
    items = list(value)
    write_length_header(len(items), range(0x90, 0xA0), 0xDC, parts)
    for item in items:
        write(item, parts)


def write_map(value: dict[Any, Any], parts: list[bytes]) -> None:
    write_length_header(len(value), range(0x80, 0x90), 0xDE, parts)
    for pair in value.items():
        for item in pair:
            write(item, parts)


WRITERS: dict[type, Write] = {
    NoneType: lambda _, parts: parts.append(b"\xc0"),
    bool: lambda value, parts: parts.append(b"\xc3" if value else b"\xc2"),
    int: write_int,
    float: lambda value, parts: parts.append(b"\xcb" + struct.pack(">d", value)),
    Raw: lambda value, parts: parts.append(bytes(value)),
    bytes: write_bytes,
    str: write_str,
    list: write_array,
    tuple: write_array,
    set: write_array,
    frozenset: write_array,
    dict: write_map,
}

# Decoding

NUMBERS = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))


class Source:
    """A cursor over MessagePack bytes. For an array or map, `next` returns the length instead of the items."""

    def __init__(self, data: bytes) -> None:
        self.data, self.offset = bytes(data), 0

    def take(self, size: int) -> bytes:
        start, self.offset = self.offset, self.offset + size
        if self.offset > len(self.data):
            raise DecodeError("the input ends too early")
        return self.data[start : self.offset]

    def next(self) -> tuple[type, Any]:
        first = self.take(1)[0]
        if first < 0x80 or first >= 0xE0:
            return int, first if first < 0x80 else first - 256
        if first < 0xC0:
            return (
                (dict, first & 15)
                if first < 0x90
                else (list, first & 15)
                if first < 0xA0
                else self.text(first & 31)
            )
        if first in NUMBERS:
            pattern = ">" + NUMBERS[first]
            (number,) = struct.unpack(pattern, self.take(struct.calcsize(pattern)))
            return type(number), number
        match first:
            case 0xC0:
                return NoneType, None
            case 0xC2 | 0xC3:
                return bool, first == 0xC3
            case 0xC4 | 0xC5 | 0xC6:
                return bytes, self.take(self.size(first - 0xC4))
            case 0xD9 | 0xDA | 0xDB:
                return self.text(self.size(first - 0xD9))
            case 0xDC | 0xDD:
                return list, self.size(first - 0xDB)
            case 0xDE | 0xDF:
                return dict, self.size(first - 0xDD)
        raise DecodeError(f"nothing begins with {first:#x}")

    def size(self, power: int) -> int:
        return int.from_bytes(self.take(1 << power), "big")

    def text(self, size: int) -> tuple[type, str]:
        try:
            return str, self.take(size).decode()
        except UnicodeDecodeError as error:
            raise DecodeError("this is no UTF-8") from error


Read = Callable[[Source], Any]


def read_any(source: Source) -> Any:
    kind, value = source.next()
    if kind is list:
        return [read_any(source) for _ in range(value)]
    if kind is dict:
        return {read_key(source): read_any(source) for _ in range(value)}
    return value


def read_key(source: Source) -> Any:
    key = read_any(source)
    return tuple(key) if isinstance(key, list) else key


def read_raw(source: Source) -> Raw:
    start = source.offset
    read_any(source)
    return Raw(source.data[start : source.offset])


def expect(source: Source, expected: type) -> Any:
    kind, value = source.next()
    if kind is not expected:
        raise ValidationError(f"expected {expected.__name__}, got {kind.__name__}")
    return value


def reader_of(kind: Any) -> Read:
    """Return a function that decodes and validates a value of the type annotation `kind`."""
    if isinstance(kind, NewType):
        return reader_of(kind.__supertype__)
    if isinstance(kind, StructMeta):
        return struct_reader(kind)
    if kind in (Any, Raw):
        return read_any if kind is Any else read_raw
    if isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields"):
        hints = get_type_hints(kind, include_extras=True)
        read_fields = array_reader([reader_of(hints[name]) for name in kind._fields], len(hints), tuple)
        return lambda source: kind(*read_fields(source))
    if isinstance(kind, type) and issubclass(kind, Enum):
        return checked(read_any, lambda value: value in {one.value for one in kind}, kind)
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        limits = {name: limit for meta in arguments[1:] for name, limit in meta.limits.items()}
        return checked(reader_of(arguments[0]), lambda value: is_within(value, **limits))
    if origin is Literal:
        return checked(read_any, lambda value: value in arguments)
    if origin in (Union, UnionType):
        return union_reader(arguments)
    if origin is dict:
        read_name, read_value = map(reader_of, arguments)
        return lambda source: {read_name(source): read_value(source) for _ in range(expect(source, dict))}
    if origin is tuple and arguments[-1] is not Ellipsis:
        return array_reader([reader_of(argument) for argument in arguments], len(arguments), tuple)
    if origin is not None:
        read = reader_of(arguments[0])
        return lambda source: origin([read(source) for _ in range(expect(source, list))])
    return lambda source: expect(source, NoneType if kind is None else kind)


def checked(read: Read, is_valid: Callable[[Any], bool], make: Callable[[Any], Any] | None = None) -> Read:
    def read_checked(source: Source) -> Any:
        value = read(source)
        if not is_valid(value):
            raise ValidationError(f"{value!r:.50} is not allowed")
        return make(value) if make is not None else value

    return read_checked


def is_within(
    value: Any,
    min_length: int = 0,
    max_length: int = sys.maxsize,
    ge: float = -sys.maxsize,
    le: float = 1 << 64,
    pattern: str = "",
) -> bool:
    if not hasattr(value, "__len__"):
        return ge <= value <= le
    return min_length <= len(value) <= max_length and (not pattern or re.search(pattern, value) is not None)


def union_reader(kinds: tuple[Any, ...]) -> Read:
    """Return a decoder for a union. It selects tagged structs by tag, and otherwise the first type that matches."""
    tagged = {
        kind.options["tag"]: kind for kind in kinds if isinstance(kind, StructMeta) and "tag" in kind.options
    }
    readers = [reader_of(kind) for kind in kinds if kind not in tagged.values()]
    by_tag = {tag: reader_of(kind) for tag, kind in tagged.items()}

    def read(source: Source) -> Any:
        start = source.offset
        kind, size = source.next()
        tag = read_any(source) if by_tag and kind is list and size else None
        for reader in [by_tag[tag]] if tag in by_tag else readers:
            source.offset = start
            try:
                return reader(source)
            except ValidationError:
                if tag in by_tag:
                    raise
        raise ValidationError(f"{kind.__name__} does not fit")

    return read


def array_reader(
    readers: list[Read], required: int, make: Callable[[list[Any]], Any], tag: object = None
) -> Read:
    """Return a decoder for an array of fixed fields. Extra items are skipped, but are an error in a tuple."""

    def read(source: Source) -> Any:
        size = expect(source, list)
        if tag is not None:
            size -= 1
            if size < 0 or read_any(source) != tag:
                raise ValidationError(f"this is no {tag}")
        if size < required or (make is tuple and size > required):
            raise ValidationError(f"{size} items, not {required}")
        values = [reader(source) for reader in readers[:size]]
        for _ in range(size - len(readers)):
            read_any(source)
        return make(values)

    return read


def struct_reader(kind: StructMeta) -> Read:
    hints = get_type_hints(kind, include_extras=True)
    readers = {name: reader_of(hints[name]) for name in kind.__struct_fields__}
    required = sum(field.default is field.default_factory is MISSING for field in fields(kind))
    has_kw_only = any(field.kw_only for field in fields(kind))
    if kind.options.get("array_like"):
        return array_reader(
            list(readers.values()),
            required,
            lambda values: kind(**dict(zip(readers, values, strict=False))) if has_kw_only else kind(*values),
            kind.options.get("tag"),
        )

    def read(source: Source) -> Any:
        decoded = {}
        for _ in range(expect(source, dict)):
            name = read_any(source)
            decoded[name] = readers.get(name, read_any)(source)
        if not kind.options.get("forbid_unknown_fields"):
            decoded = {name: value for name, value in decoded.items() if name in readers}
        try:
            return kind(**decoded)
        except TypeError as error:
            raise ValidationError(str(error)) from error

    return read


class Decoder:
    def __class_getitem__(cls, _: Any) -> type[Decoder]:
        return cls

    def __init__(self, type: Any = Any) -> None:
        self._type = type
        self._read: Read | None = None

    def decode(self, data: bytes) -> Any:
        # Built lazily, because the type may contain forward references.
        self._read = self._read or reader_of(self._type)
        source = Source(data)
        value = self._read(source)
        if source.offset < len(source.data):
            raise DecodeError("there is more than one value")
        return value


def decode(data: bytes, type: Any = Any) -> Any:
    return Decoder(type).decode(data)


def to_builtins(value: Any, builtin_types: tuple[type, ...] = ()) -> Any:
    return decode(encode(value))


def convert(value: Any, type: Any) -> Any:
    return decode(encode(value), type)


msgpack = SimpleNamespace(encode=encode, Encoder=lambda: msgpack, decode=decode, Decoder=Decoder)
structs = SimpleNamespace(replace=replace, astuple=astuple)
sys.modules.update({"msgspec.msgpack": msgpack, "msgspec.structs": structs})
