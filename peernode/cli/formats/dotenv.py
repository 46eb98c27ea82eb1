"""Parses `.env` files by the rules of python-dotenv: `export`, quotes, escapes and comments.

As in a shell, a `#` after whitespace starts a comment, even if no value precedes it. A line that needs a shell,
such as `A+=1` or `A=${B}`, is an error, and so is one of another format, such as `[section]`.
"""

from __future__ import annotations

import re
from codecs import decode
from collections.abc import Iterator

from ...client import NewItem
from .directory import Skipped

ENV_BYTES_MAX = 2 << 20
"""The size limit of a `.env` file, which is what Linux by default allows for the environment of a process."""

BINDING = re.compile(
    r"""\s*+
    (?:(?:export[^\S\r\n]++)?
       (?:'(?P<quoted>[^']+)'|(?P<name>[\w./][\w./:@-]*+))[^\S\r\n]*+
       (?P<value>=[^\S\r\n]*+
          (?:'(?P<single>[^']*+(?:(?<=\\)'[^']*+)*)'|"(?P<double>[^"]*+(?:(?<=\\)"[^"]*+)*)"
            |(?<=\s)(?=\#)|(?P<bare>[^\r\n'"][^\r\n]*)?))?
    )?
    (?:[^\S\r\n]*+\#[^\r\n]*)?[^\S\r\n]*+(?:\r\n|\n|\r|\Z)""",
    re.VERBOSE,
)
REST_OF_LINE = re.compile(r"\s*+[^\r\n]*(?:\r\n|\n|\r|\Z)")
OPENING_QUOTE = re.compile(r"""[^=]*=\s*['"]""")


def read_env(text: str) -> Iterator[NewItem | Skipped]:
    offset, line = 0, 1
    while offset < len(text):
        binding = BINDING.match(text, offset)
        consumed = binding or REST_OF_LINE.match(text, offset)
        assert consumed is not None
        location = b"line %d" % (line + leading_blank_lines(consumed[0]))
        if binding is None:
            is_quoted = OPENING_QUOTE.match(consumed[0])
            reason = "a quote is not closed, or text follows it" if is_quoted else "expected NAME=VALUE"
            yield Skipped(location, reason, is_failure=True)
        elif name := binding["quoted"] or binding["name"]:
            yield item_of(name, binding, location)
        line += len(re.findall(r"\r\n|\n|\r", consumed[0]))
        offset = consumed.end()


def item_of(name: str, binding: re.Match[str], location: bytes) -> NewItem | Skipped:
    if binding["value"] is None:
        return Skipped(name.encode(), "the line names a variable, but it has no value", is_failure=True)
    value = value_of(binding)
    if binding["single"] is None and "${" in value:
        reason = (
            "${...} is not expanded; write out the value, or put it in single quotes to store it as it is"
        )
        return Skipped(location, reason, is_failure=True)
    return NewItem(name.encode(), value.encode())


def leading_blank_lines(text: str) -> int:
    return len(re.findall(r"\r\n|\n|\r", text[: len(text) - len(text.lstrip())]))


def value_of(binding: re.Match[str]) -> str:
    if binding["single"] is not None:
        return re.sub(r"\\[\\']", lambda escape: escape[0][1], binding["single"])
    if binding["double"] is not None:
        return re.sub(
            r"\\[\\'\"abfnrtv]", lambda escape: str(decode(escape[0], "unicode-escape")), binding["double"]
        )
    return re.sub(r"(?<!\s)\s+#.*", "", binding["bare"] or "").rstrip()
