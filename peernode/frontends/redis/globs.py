"""Redis glob patterns: `*`, `?`, `[a-c]`, `[^a]` and backslash escapes (Redis's util.c: stringmatchlen).

Patterns compile to regular expressions that never backtrack to an earlier star, because the earliest match of each
segment is always sufficient. Matching time is therefore at most proportional to the pattern length times the key
length, and that product is limited.
"""

import re
from collections.abc import Callable
from functools import lru_cache, partial
from typing import NamedTuple

from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.prefix_index import PrefixIndex

from ...limits import PATTERN_BYTES_MAX, PATTERN_STEPS_MAX
from .resp.encoder import CommandError

GLOB_CACHE_SIZE = 256
LITERAL_PREFIX = re.compile(rb"(?:[^*?\[\\]|\\.)*", re.DOTALL)
ESCAPED_CHAR = re.compile(rb"\\(.)", re.DOTALL)


class RedisGlob(NamedTuple):
    """A compiled glob pattern.

    `fullmatch` raises `CommandError` if its input is so long that matching could be slow. No valid key is that
    long.
    """

    fullmatch: Callable[[bytes], object]


class PatternTable:
    """Maps patterns to their compiled form. `matching` tries only the patterns whose literal prefix fits."""

    def __init__(self) -> None:
        self._globs: dict[bytes, RedisGlob] = {}
        self._index: PrefixIndex[bytes] = PrefixIndex()

    def __len__(self) -> int:
        return len(self._globs)

    def __contains__(self, pattern: bytes) -> bool:
        return pattern in self._globs

    def __getitem__(self, pattern: bytes) -> RedisGlob:
        return self._globs[pattern]

    def __setitem__(self, pattern: bytes, glob: RedisGlob) -> None:
        self._globs[pattern] = glob
        self._index.add(literal_prefix(pattern), pattern)

    def __delitem__(self, pattern: bytes) -> None:
        del self._globs[pattern]
        self._index.discard(literal_prefix(pattern), pattern)

    def matching(self, name: bytes) -> list[bytes]:
        """Return the patterns that match `name`."""
        return [pattern for pattern in self._index.matching(name) if self._globs[pattern].fullmatch(name)]


@lru_cache(GLOB_CACHE_SIZE)
def compile_glob(pattern: bytes) -> RedisGlob:
    """Compile a glob pattern. Raises `CommandError` if the pattern is too long."""
    if len(pattern) > PATTERN_BYTES_MAX:
        raise CommandError(f"ERR a pattern can have at most {PATTERN_BYTES_MAX} bytes")
    segments: list[list[bytes]] = [[]]
    offset = 0
    while offset < len(pattern):
        char = pattern[offset : offset + 1]
        if char == b"*":
            segments.append([])
            offset += 1
        elif char == b"?":
            segments[-1].append(b".")
            offset += 1
        elif char == b"[":
            char_class, offset = _parse_char_class(pattern, offset + 1)
            segments[-1].append(char_class)
        else:
            offset += char == b"\\" and offset + 1 < len(pattern)
            segments[-1].append(re.escape(pattern[offset : offset + 1]))
            offset += 1
    first, *others = map(b"".join, segments)
    if not others:
        return RedisGlob(re.compile(first, re.DOTALL).fullmatch)
    middle = b"".join(b"(?>.*?%b)" % segment for segment in others[:-1] if segment)
    matches = re.compile(first + middle + b".*" + others[-1], re.DOTALL).fullmatch
    text_bytes_max = PATTERN_STEPS_MAX // max(1, *map(len, segments[1:]))
    return RedisGlob(
        matches if text_bytes_max >= VALUE_BYTES_MAX else partial(_match_bounded, matches, text_bytes_max)
    )


def _match_bounded(matches: Callable[[bytes], object], text_bytes_max: int, text: bytes) -> object:
    if len(text) > text_bytes_max:
        raise CommandError(
            f"ERR the pattern is too slow to match against {len(text)} bytes; use a shorter pattern"
        )
    return matches(text)


def literal_prefix(pattern: bytes) -> bytes:
    """Return a pattern's unescaped text up to its first wildcard. Every matching key has this prefix."""
    match = LITERAL_PREFIX.match(pattern, endpos=PATTERN_BYTES_MAX)
    return b"".join(ESCAPED_CHAR.split(match[0])) if match else b""


def _parse_char_class(pattern: bytes, offset: int) -> tuple[bytes, int]:
    """Translate a glob character class into a regular expression, and return that and the next offset.

    A class without a closing bracket extends to the end of the pattern.
    """
    is_negated = pattern[offset : offset + 1] == b"^"
    offset += is_negated
    ranges: list[tuple[int, int]] = []
    while offset < len(pattern) and pattern[offset] != 0x5D:
        if pattern[offset] == 0x5C and offset + 1 < len(pattern):
            offset += 1
            ranges.append((pattern[offset], pattern[offset]))
        elif pattern[offset + 1 : offset + 2] == b"-" and offset + 2 < len(pattern):
            low, high = sorted((pattern[offset], pattern[offset + 2]))
            ranges.append((low, high))
            offset += 2
        else:
            ranges.append((pattern[offset], pattern[offset]))
        offset += 1
    if not ranges:
        return (b"." if is_negated else b"(?!)"), offset + 1
    chars = b"".join(b"\\x%02x-\\x%02x" % span for span in ranges)
    return b"[%b%b]" % (b"^" * is_negated, chars), offset + 1
