"""Parses the lines of an ignore file as gitignore(5) specifies. Like git, it matches bytes, not characters."""

import re
from string import ascii_letters, ascii_lowercase, ascii_uppercase, digits, hexdigits, punctuation
from typing import NamedTuple

CHARACTER_CLASSES = {
    "alnum": ascii_letters + digits,
    "alpha": ascii_letters,
    "blank": " \t",
    "cntrl": "".join(map(chr, (*range(32), 127))),
    "digit": digits,
    "graph": ascii_letters + digits + punctuation,
    "lower": ascii_lowercase,
    "print": ascii_letters + digits + punctuation + " ",
    "punct": punctuation,
    "space": " \t\n\r",
    "upper": ascii_uppercase,
    "xdigit": hexdigits,
}
TRAILING_SPACES = re.compile(rb"(\\.)| +\Z", re.DOTALL)
BRACKET_ITEM = re.compile(rb"\[:(?P<name>[^]]*):]|\\?+(?P<low>.)(?:-(?!])\\?+(?P<high>.))?", re.DOTALL)
STAR, NEVER_MATCHES = b"*", b"(?!)"


class IgnorePattern(NamedTuple):
    """One parsed line of an ignore file. An unanchored pattern matches the last component of a path."""

    regex: re.Pattern[bytes]
    is_negated: bool
    is_anchored: bool
    is_for_directories: bool

    def matches(self, path: bytes, is_directory: bool) -> bool:
        """Return whether the pattern matches `path` itself, regardless of its parent directories.

        `path` is relative to the directory that contains the ignore file.
        """
        subject = path if self.is_anchored else path.rpartition(b"/")[2]
        return (is_directory or not self.is_for_directories) and self.regex.fullmatch(
            subject + b"/"
        ) is not None


def parse(line: bytes) -> IgnorePattern | None:
    """Parse one line of an ignore file. Return None for a comment or a blank line.

    Raises ValueError if the pattern is incomplete.
    """
    line = TRAILING_SPACES.sub(rb"\1", line)
    if not line or line.startswith(b"#"):
        return None
    if line == b"!":
        raise ValueError("nothing follows the exclamation mark")
    glob = line.removeprefix(b"!").removesuffix(b"/")
    components = split_components(glob.removeprefix(b"/"))
    if is_globstar(components[-1]):  # `a/**` matches everything inside `a`, but not `a` itself
        components.append([STAR])
    segments = [b""]
    for tokens in components:
        if is_globstar(tokens):
            segments.append(b"")
        else:
            segments[-1] += component_regex(tokens) + b"/"
    regex = re.compile(join_segments(segments, b"(?:[^/]+/)*"))
    return IgnorePattern(regex, line.startswith(b"!"), b"/" in glob, line.endswith(b"/"))


def split_components(glob: bytes) -> list[list[bytes]]:
    """Return the tokens of each path component. A token is STAR, or a regular expression for one byte."""
    components: list[list[bytes]] = [[]]
    offset = 0
    while offset < len(glob):
        char, offset = glob[offset : offset + 1], offset + 1
        if char == b"[":
            token, offset = parse_bracket(glob, offset)
        elif char == b"\\":
            if offset == len(glob):
                raise ValueError("the pattern ends with a backslash")
            token, offset = re.escape(glob[offset : offset + 1]), offset + 1
        else:
            token = {b"*": STAR, b"?": b"[^/]"}.get(char) or re.escape(char)
        if token == b"/":
            components.append([])
        else:
            components[-1].append(token)
    return components


def parse_bracket(glob: bytes, offset: int) -> tuple[bytes, int]:
    """Parse the character set at `offset`, just after `[`. Return its regex and the offset after `]`.

    A set that is not closed, or that names an unknown class, matches nothing.
    """
    is_negated = glob[offset : offset + 1] in (b"!", b"^")
    offset += is_negated
    members: set[int] = set()
    while item := BRACKET_ITEM.match(glob, offset):
        if item["name"] is None:
            low, high = item["low"][0], (item["high"] or item["low"])[0]
            members.update((low, *range(low, high + 1)))
        elif (name := item["name"].decode("latin-1")) in CHARACTER_CLASSES:
            members.update(CHARACTER_CLASSES[name].encode())
        else:
            break
        offset = item.end()
        if glob[offset : offset + 1] == b"]":
            listed = b"".join(b"\\x%02x" % member for member in sorted(members))
            return b"(?!/)[%b%b]" % (b"^" * is_negated, listed), offset + 1
    return NEVER_MATCHES, len(glob)


def is_globstar(tokens: list[bytes]) -> bool:
    return len(tokens) > 1 and set(tokens) == {STAR}


def component_regex(tokens: list[bytes]) -> bytes:
    segments = [b""]
    for token in tokens:
        if token == STAR:
            segments.append(b"")
        else:
            segments[-1] += token
    return join_segments(segments, b"[^/]*")


def join_segments(segments: list[bytes], wildcard: bytes) -> bytes:
    """Join regex segments with `wildcard` between each pair.

    The earliest match of a middle segment is always sufficient, so an atomic group commits to it. Otherwise a
    pattern such as `*a*a*a*a*a*a*b` would backtrack for hours.
    """
    if len(segments) == 1:
        return segments[0]
    first, *middle, last = segments
    return first + b"".join(b"(?>%b?%b)" % (wildcard, literal) for literal in middle) + wildcard + last
