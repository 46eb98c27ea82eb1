"""Tests of the Redis request parser and of glob patterns, without a daemon."""

import tracemalloc

import pytest

from peernode.frontends.redis.globs import compile_glob
from peernode.frontends.redis.resp.parser import OversizedRequest, RespError, RespParser, split_inline
from peernode.protocol.limits import VALUE_BYTES_MAX

from .resp_requests import encoded, fuzz, read


@pytest.mark.long
@pytest.mark.slow
def test_parser_survives_fuzzing() -> None:
    """For 100,000 valid, mutated and random inputs, the parser returns requests or raises `RespError`."""
    assert 0 < fuzz(seed=1, inputs=100_000) < 100_000


def test_a_huge_number_of_arguments_takes_no_memory() -> None:
    """A header that announces a billion arguments does not make the parser preallocate memory."""
    parser = RespParser()
    tracemalloc.start()
    try:
        parser.feed(b"*1000000000\r\n")
        assert parser.next() is None
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


def test_oversized_value_is_discarded_without_buffering() -> None:
    """An oversized request is reported without being buffered, and the next request is parsed normally."""
    parser = RespParser()
    raw = encoded([b"SET", b"k", b"x" * (VALUE_BYTES_MAX + 1)]) + encoded([b"PING"])
    tracemalloc.start()
    try:
        parsed = read(parser, raw, 4096)
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()
    assert [OversizedRequest(b"SET"), [b"PING"]] == parsed


@pytest.mark.long
def test_many_small_arguments_are_too_large_together() -> None:
    """The request size limit also applies to the total of many small arguments."""
    request = [b"MSET", *[b"x"] * 200_000]
    assert [OversizedRequest(b"MSET")] == read(RespParser(), encoded(request), 65536)


@pytest.mark.parametrize(
    ("raw", "why"),
    [
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b'SET "a\r\n', "unbalanced quotes in request"),
        (b"x" * 70_000, "too big inline request"),
        (b"*" + b"1" * 70_000, "too big mbulk count string"),
        (b"*1\r\n$" + b"1" * 70_000, "too big bulk count string"),
    ],
)
def test_error_messages_match_redis(raw: bytes, why: str) -> None:
    """A malformed request is rejected with the same error text as in Redis."""
    with pytest.raises(RespError, match=why.replace("$", r"\$")):
        read(RespParser(), raw, 65536)


@pytest.mark.parametrize(
    ("raw", "why"),
    [(b"*11\r\n", "unauthenticated multibulk length"), (b"*1\r\n$16385\r\n", "unauthenticated bulk length")],
)
def test_unauthenticated_requests_have_lower_limits(raw: bytes, why: str) -> None:
    """Before authentication, a request may have at most 10 arguments of 16 KiB each."""
    with pytest.raises(RespError, match=why):
        read(RespParser(is_authenticated=False), raw, 65536)


def test_inline_command_is_split_as_in_redis() -> None:
    """Quotes and escape sequences in an inline command are interpreted as in Redis."""
    assert split_inline(rb'''"a b" "\n\x01" 'c\'d' ""''') == [b"a b", b"\n\x01", b"c'd", b""]


@pytest.mark.parametrize(
    ("pattern", "key", "matches"),
    [
        (b"h?llo", b"hello", True),
        (b"h[^e]llo", b"hello", False),
        (b"h[a-b]llo", b"hbllo", True),
        (b"h[b-a]llo", b"hallo", True),
        (rb"a\*b", b"a*b", True),
        (rb"a\*b", b"axb", False),
        (b"*a*b", b"xaybzb", True),
        (b"a*", b"a\nb", True),
        (b"[]", b"x", False),
        (b"[^]", b"x", True),
        (b"[a", b"a", True),
    ],
)
def test_globs_match_as_in_redis(pattern: bytes, key: bytes, matches: bool) -> None:
    """Globs follow Redis even where Python's differ: `^` negates a class, and a backslash escapes."""
    assert matches == bool(compile_glob(pattern).fullmatch(key))


def test_glob_does_not_backtrack_exponentially() -> None:
    """A glob with many `*` wildcards fails quickly on a key that almost matches."""
    assert not compile_glob(b"*a" * 200 + b"b").fullmatch(b"a" * 1024)


@pytest.mark.parametrize("following", [[b"DEL", b"k"], [b"Get", b"k"], [b"GET", b"key"], [b"ECHO", b""]])
def test_a_request_after_a_get_is_read_whole(following: list[bytes]) -> None:
    """The parser's GET fast path does not consume the start of a similar or incomplete request."""
    first = encoded([b"GET", b"a"])
    raw = first + encoded(following)
    for cut in range(len(first), len(raw) + 1):
        parser, parsed = RespParser(), []
        for chunk in (raw[:cut], raw[cut:]):
            parser.feed(chunk)
            keys = parser.peek_gets()
            if keys:
                parser.consume_gets(len(keys), len(keys))
            parsed += [*([b"GET", key] for key in keys), *iter(parser.next, None)]
        assert parsed == [[b"GET", b"a"], following], cut


def test_set_shortcuts_agree_with_the_parser() -> None:
    """`sole_set` and `peek_sets` return what `next` would, even if a chunk within a value looks like a SET."""
    plain = [b"SET", b"k", b"v"]
    requests = [plain, [b"SET", b"k", encoded(plain)], [b"SET", b"k\r\n$1\r\nv", b""], plain]
    raw = b"".join(map(encoded, requests))
    for start in range(len(raw)):
        parser, parsed, end = RespParser(), [], start + len(encoded(plain))
        for chunk in (raw[:start], raw[start:end], raw[end:]):
            if (run := parser.sole_set(chunk)) is None:
                parser.feed(chunk)
                if run := parser.peek_sets():
                    parser.consume_sets()
            parsed += [*([b"SET", *it] for it in zip(*run or (), strict=True)), *iter(parser.next, None)]
        assert parsed == requests, start
