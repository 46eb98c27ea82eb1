"""Generates the messages of a member that misbehaves."""

from collections import defaultdict, deque
from random import Random
from typing import cast

import msgspec
from msgspec import inspect

from peernode.protocol.wire.fields import COUNTER_MAX

from .fixtures.node import AUTHORITY

IDS = [AUTHORITY.node_id(name) for name in ("me", "b", "c")]


class MessageFuzzer:
    """Generates values of any message type, reusing values that it has observed."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._observed: defaultdict[type, deque[object]] = defaultdict(lambda: deque(maxlen=50))

    def hear(self, value: object) -> None:
        """Remember a value and, recursively, its fields and elements."""
        self._observed[type(value)].append(value)
        if isinstance(value, msgspec.Struct):
            for field in value.__struct_fields__:
                self.hear(getattr(value, field))
        elif isinstance(value, list | tuple):
            for one in value[:5]:
                self.hear(one)

    def make(self, type_info: inspect.Type) -> object:
        """Return a random value that satisfies the given type and its constraints."""
        rng = self._rng
        match type_info:
            case inspect.Metadata(type=inner):
                return self.make(inner)
            case inspect.IntType(ge=low, le=high):
                bounds = (low or 0, COUNTER_MAX if high is None else high)
                drawn = self._reuse_or_pick(int, [0, 1, 2, *bounds]) + rng.choice((-1, 0, 0, 0, 1))
                return min(max(drawn, bounds[0]), bounds[1])
            case inspect.BytesType(min_length=32) | inspect.BytesType(max_length=32):
                return rng.choice(IDS)
            case inspect.BytesType(min_length=shortest, max_length=longest):
                drawn_bytes = self._reuse_or_pick(bytes, [b"", b"k"])
                return drawn_bytes[:longest].ljust(shortest or 0, b".")
            case inspect.StrType(max_length=longest, pattern=pattern):
                characters = rng.choice((1, min(longest or 9, 99)))
                return "b" if pattern is not None else "\U0001f600" * characters
            case inspect.UnionType(types=types):
                return self.make(rng.choice(types))
            case inspect.ListType(item_type=item) | inspect.VarTupleType(item_type=item):
                count = max(type_info.min_length or 0, rng.choice((0, 1, 1, 2)))
                made = [self.make(item) for _ in range(count)]
                return made if isinstance(type_info, inspect.ListType) else tuple(made)
            case inspect.DictType(key_type=key, value_type=value):
                return {self.make(key): self.make(value) for _ in range(rng.choice((0, 1, 2)))}
            case inspect.TupleType(item_types=items):
                return tuple(map(self.make, items))
            case inspect.StructType(cls=cls, fields=fields) | inspect.NamedTupleType(cls=cls, fields=fields):
                if self._observed[cls] and rng.random() < 0.5:
                    return rng.choice(self._observed[cls])
                return cls(**{field.name: self.make(field.type) for field in fields})
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.EnumType(cls=members):
                return rng.choice(list(members))
            case inspect.LiteralType(values=values):
                return rng.choice(values)
        assert isinstance(type_info, inspect.NoneType), type_info
        return None

    def _reuse_or_pick[T](self, kind: type[T], defaults: list[T]) -> T:
        observed = cast("deque[T]", self._observed[kind])
        return self._rng.choice(observed if observed and self._rng.random() < 0.6 else defaults)
