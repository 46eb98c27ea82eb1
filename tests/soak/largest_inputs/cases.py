"""Derives oversized requests from the method table, the Redis command table and the HTTP routes."""

import json
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, NamedTuple
from urllib.parse import quote

import msgpack
import msgspec.inspect as types

from peernode.frontends.dispatch import METHODS
from peernode.frontends.http.routes import JSON, ROUTES, RPC_METHODS
from peernode.frontends.redis.commands.table import COMMANDS
from peernode.frontends.redis.resp.parser import ARGUMENT_OVERHEAD_BYTES, LINE_BYTES_MAX, REQUEST_BYTES_MAX
from peernode.limits import HTTP_HEAD_BYTES_MAX, HTTP_JSON_BYTES_MAX, MESSAGE_BYTES_MAX, PATTERN_BYTES_MAX
from peernode.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

from ...e2e.redis.resp import encode

ROOM = MESSAGE_BYTES_MAX - 1000
HEAD_ROOM = HTTP_HEAD_BYTES_MAX - 1000
ELEMENTS_MAX = 4096
"""The longest list that the socket decodes."""
CONNECTIONS = 40
OWN_ADDRESS = "127.0.0.1:00000"
"""Stands for the daemon's own address in a list of `seeds`, so that the daemon dials no other host."""
AUTHORIZATION = b"X-Login: none\r\n"
"""Stands for the header with the caller's password."""

TEXTS: dict[str, Callable[[int], str]] = {
    "letters": lambda size: "a" * size,
    "digits": lambda size: "9" * size,
    "marks": lambda size: "a" + "\u0301" * (size // 4 - 1) + "\u0323" * (size // 4 - 1),
    "wildcards": lambda size: "*a" * (size // 2),
    "words": lambda size: "1,a " * (size // 4),
}
"""Texts of about `size` bytes. Normalization takes quadratic time to reorder the combining marks."""
HEADERS = (
    *("host", "authorization", "origin", "referer", "x-forwarded-host", "accept", "last-event-id"),
    *("if-match", "if-none-match", "if-unmodified-since", "content-encoding", "content-length"),
)
VALID = {"keyspace": "default", "seeds": [OWN_ADDRESS], "ttl_ms": 1000}
"""Values that get a request past the checks of these parameters."""


class Case(NamedTuple):
    """A request that is sent on `connections` connections at once. It is built on demand, because it is large."""

    frontend: str
    target: str
    variant: str
    build: Callable[[], bytes]
    connections: int = 1

    @property
    def name(self) -> str:
        return f"{self.frontend} {self.target} {self.variant}"


def all_cases() -> list[Case]:
    return [*socket_cases(), *http_cases(), *redis_cases()]


# Parameters

Variants = Iterator[tuple[str, Callable[[], Any]]]


def plain(kind: types.Type, number: int = 0) -> Any:
    """Return a small valid value of a type, which differs for each `number`."""
    match kind:
        case types.StructType():
            required = (it for it in kind.fields if it.required or it.name in ("keyspace", "value"))
            return {it.encode_name: VALID.get(it.name) or plain(it.type, number) for it in required}
        case types.UnionType():
            return plain(kind.types[0], number)
        case types.LiteralType():
            return kind.values[0]
        case types.ListType() | types.VarTupleType():
            return [plain(kind.item_type, number)]
        case types.TupleType():
            return [plain(it, number) for it in kind.item_types]
        case types.StrType() | types.BytesType():
            return f"k{number}".ljust(kind.min_length or 0, "k")
    return 1


def extremes(kind: types.Type, room: int, number: int = 0) -> Variants:
    """Yield the largest, longest and most numerous values of a type that fit into `room` bytes."""
    match kind:
        case types.StrType() | types.BytesType():
            sizes = {room, KEY_BYTES_MAX, VALUE_BYTES_MAX if isinstance(kind, types.BytesType) else 4096}
            for size in sorted(it for it in sizes if it <= room):
                for name in TEXTS if size == room else ("marks", "wildcards"):
                    yield f"{name}:{size}", lambda n=name, s=size: f"{number:04}" + TEXTS[n](s - 4)
        case types.IntType():
            for value in (kind.le or (1 << 64) - 1, -(1 << 63)):
                yield str(value), lambda it=value: it
        case types.UnionType():
            for alternative in kind.types:
                yield from extremes(alternative, room, number)
        case types.StructType():
            for field in kind.fields:
                for name, build in extremes(field.type, room - 60, number):
                    yield (
                        f"{field.encode_name}={name}",
                        lambda f=field, b=build: plain(kind, number) | {f.encode_name: no_dial(f.name, b())},
                    )
        case types.TupleType():
            for name, build in extremes(kind.item_types[0], room - 20, number):
                yield name, lambda b=build: [b(), *plain(kind)[1:]]
        case types.ListType() | types.VarTupleType():
            yield from lists(kind.item_type, kind.max_length or ELEMENTS_MAX, room)
        case types.DictType():
            for name, build in lists(kind.key_type, ELEMENTS_MAX, room // 2):
                yield name, lambda b=build: {it: it for it in b()}


def lists(element: types.Type, count_max: int, room: int) -> Variants:
    yield f"{count_max}*plain", lambda: [plain(element, number) for number in range(count_max)]
    for count in sorted({1, min(count_max, 1000), count_max}):
        each = room // count - 8
        for name, _ in extremes(element, each):
            yield (
                f"{count}*{name}",
                lambda c=count, e=each, n=name: [dict(extremes(element, e, it))[n]() for it in range(c)],
            )


def no_dial(name: str, value: Any) -> Any:
    """Replace each seed that is short enough to be a host name."""
    return [it if len(it) > 300 else OWN_ADDRESS for it in value] if name == "seeds" else value


def parameters(method: str) -> Variants:
    return extremes(types.type_info(METHODS[method].params), ROOM)


# The socket


def call(method: object, params: object) -> bytes:
    return bytes(msgpack.packb([0, 1, method, params], unicode_errors="surrogateescape"))


def socket_cases() -> Iterator[Case]:
    for method in METHODS:
        for name, build in parameters(method):
            yield Case("socket", method, name, lambda m=method, b=build: call(m, b()))
        small = call(method, plain(types.type_info(METHODS[method].params)))
        if method != "cluster.leave":
            yield Case("socket", method, "pipelined", lambda it=small: it * 1000)
    nested = lambda element, size: [[element] * 4000] * (ROOM // 4003 // size)  # noqa: E731
    envelopes = {
        "method": lambda: call("\1" * ROOM, {}),
        "notification": lambda: msgpack.packb([2, "\1" * ROOM, {}]) + call("api.info", {}),
        "field": lambda: call("auth.login", {"\1" * ROOM: 1}),
        "not-utf8": lambda: call("auth.login", {"password": "\udcff" * ROOM}),
        "many-not-utf8": lambda: call("auth.login", {"password": nested("\udcff", 2)}),
        "lists": lambda: call("auth.login", {"password": nested([], 1)}),
        "maps": lambda: call("auth.login", {"password": nested({}, 1)}),
        "numbers-not-utf8": lambda: call("auth.login", {"password": [*nested(1, 1), "\udcff"]}),
    }
    for name, build in envelopes.items():
        yield Case("socket", "message", name, build)
    keys = partial(call, "kv.mget", {"keys": [str(it) for it in range(1000)]})
    yield Case("socket", "kv.mget", "concurrent", keys, CONNECTIONS)


# HTTP


def http(verb: str, target: str, body: bytes = b"", **headers: str) -> bytes:
    fields = {"host": "localhost", "content-length": str(len(body))} | headers
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode()
    return b"%b %b HTTP/1.1\r\n%b%b\r\n%b" % (verb.encode(), target.encode(), AUTHORIZATION, lines, body)


def post(target: str, build: Callable[[], object]) -> bytes:
    return http("POST", target, json.dumps(build(), ensure_ascii=False, separators=(",", ":")).encode())


def http_cases() -> Iterator[Case]:
    for method in RPC_METHODS:
        for name, build in parameters(method):
            yield Case("http", method, name, partial(post, f"/v1/rpc/{method}", build))
    texts = {name: quote(text(HEAD_ROOM // 3)) for name, text in TEXTS.items()}
    texts["fraction"] = "1." + "9" * HEAD_ROOM
    for route in ROUTES:
        stem, variable, _ = route.path.partition("{")
        path = stem + ("kv.mput" if route.body_type == JSON else "k") * bool(variable)
        request, case = partial(http, route.verb), partial(Case, "http", route.name)
        for name, text in texts.items():
            if variable:
                yield case(f"path={name}", partial(request, stem + text))
            for field in route.query:
                yield case(f"{field}={name}", partial(request, f"{path}?{field}={text}"))
        for header in HEADERS:
            for name in ("digits", "marks", "words"):
                yield case(f"{header}:{name}", partial(request, path, **{header: TEXTS[name](HEAD_ROOM)}))
        fields = "&".join([f"{(*route.query, 'a')[0]}="] * HEAD_ROOM)[:HEAD_ROOM]
        yield case("fields", partial(request, f"{path}?{fields}"))
        headers = partial(request, path, **{f"{it:x}": "" for it in range(HEAD_ROOM // 7)})
        yield case("headers", headers)
        yield case("concurrent", partial(request, path), CONNECTIONS)
        if route.is_probe:
            yield case("concurrent-headers", headers, CONNECTIONS)
        yield case("body", partial(request, path, b"a" * VALUE_BYTES_MAX))
        if route.body_type == JSON:
            field, count = "writes" if route.method else "items", HTTP_JSON_BYTES_MAX // 3 - 100
            documents = {
                "objects": lambda f=field, c=count: {f: [{}] * c},
                "lists": lambda f=field, c=count: {f: [[]] * c},
                "base64": lambda f=field, c=count: {f + "_b64": [""] * c},
                "fields": lambda c=count: {f"{it:x}": 1 for it in range(c // 4)},
            }
            for name, build in documents.items():
                yield case(name, partial(post, path, build))
    items = [{"key": str(it), "value": ""} for it in range(1000)]
    yield Case(
        "http",
        "kv.mput",
        "concurrent",
        partial(post, "/v1/rpc/kv.mput", lambda: {"items": items}),
        CONNECTIONS,
    )


# Redis


@cache
def numbered(text: str, size: int) -> tuple[bytes, ...]:
    """Return as many different arguments of `size` bytes as fit into a request."""
    count = (REQUEST_BYTES_MAX - 1000) // (size + ARGUMENT_OVERHEAD_BYTES) // 6 * 6
    return tuple(b"%d%b" % (100_000 + it, TEXTS[text](size - 6).encode()) for it in range(count))


@cache
def encoded_arguments(text: str, size: int) -> bytes:
    return encode(numbered(text, size)).partition(b"\r\n")[2]


def many(head: list[object], text: str, size: int) -> bytes:
    count = len(numbered(text, size))
    start = encode([count if it is None else it for it in head]).partition(b"\r\n")[2]
    return b"*%d\r\n%b%b" % (len(head) + count, start, encoded_arguments(text, size))


def redis_cases() -> Iterator[Case]:
    for command in {it.name: it for it in COMMANDS.values()}.values():
        for word, leaf in {b"": command, **(command.subcommands or {})}.items():
            words = [command.name, word.decode()] if word else [command.name]
            case = partial(Case, "redis", " ".join(words))
            count = max(0, abs(leaf.arity) - len(words))
            for length in {count, count + 1} if leaf.arity < 0 else {count}:
                for at in range(count if length > count else 0, length):
                    for name, text in redis_arguments():
                        request = [*words, *["1"] * at, text, *["1"] * (length - at - 1)]
                        yield case(f"{at + 1}/{length}={name}", partial(encode, request))
            if leaf.arity < 0:
                head = [*words, *["1"] * max(0, count - 1)]
                if leaf.key_count_at:
                    head = [*head[: leaf.key_count_at], None]
                elif leaf.matches_arity(len(head) + 2) and command.name.endswith(("set", "add", "setnx")):
                    head = head[:-1]  # these take pairs
                for text, size in (("digits", 6), ("wildcards", KEY_BYTES_MAX), ("letters", VALUE_BYTES_MAX)):
                    yield case(f"many*{text}:{size}", partial(many, head, text, size))
    for name, line in {"words": b"a ", "quotes": b'"" ', "escapes": b'"\\x41" ', "lines": b"\n"}.items():
        yield Case("redis", "inline", name, lambda it=line: it * (LINE_BYTES_MAX // len(it) - 2) + b"a\n")
    yield Case("redis", "mget", "concurrent", partial(encode, ["mget", *range(1000)]), CONNECTIONS)


@cache
def redis_arguments() -> list[tuple[str, str]]:
    return [
        *((name, TEXTS[name](VALUE_BYTES_MAX)) for name in ("digits", "marks")),
        ("wildcards", TEXTS["wildcards"](PATTERN_BYTES_MAX)),
        ("largest", str((1 << 63) - 1)),
    ]
