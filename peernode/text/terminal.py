"""Prepares text for a terminal: escapes control characters, measures display width, and truncates.

Text is truncated only between graphemes. A grapheme is what a reader sees as one character. It may have several
code points, such as a base and its combining marks, the two halves of a flag, or joined emoji.
`wcwidth` knows the rules. It is slow to import, so ASCII text does without it.
"""

lazy import wcwidth

ALLOWED_UNPRINTABLE = "\u200c\u200d\u3000"
"""Characters that `str.isprintable` rejects, but that emoji and ordinary text in some scripts need."""


def one_line(text: str) -> str:
    """Escape line breaks and control characters, since names, addresses and reasons may come from other nodes."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in ALLOWED_UNPRINTABLE else _escaped(char) for char in text
    )


def display_width(text: str) -> int:
    """Return the number of terminal columns that a line of text occupies."""
    if text.isascii():
        return len(text)
    return wcwidth.width(text, control_codes="ignore")


def padded(text: str, width: int) -> str:
    return text + " " * (width - display_width(text))


def truncate(text: str, width: int) -> str:
    """Shorten a line to at most `width` terminal columns, ending with an ellipsis if anything was removed."""
    if display_width(text) <= width:
        return text
    if text.isascii():
        return text[: max(width - 1, 0)] + "…"
    prefix, remaining = [], width - 1
    for grapheme in wcwidth.iter_graphemes(text):
        remaining -= display_width(grapheme)
        if remaining < 0:
            break
        prefix.append(grapheme)
    return "".join(prefix) + "…"


def elide(text: str, chars_max: int) -> str:
    """Return a text as valid Unicode of at most `chars_max` characters.

    A longer one loses its middle, because a problem begins with its subject and ends with its remedy.
    """
    text = text.encode(errors="backslashreplace").decode()
    half = (chars_max - len("...")) // 2
    return text if len(text) <= chars_max else f"{text[:half]}...{text[-half:]}"


def _escaped(char: str) -> str:
    is_byte = "\udc80" <= char <= "\udcff"  # a byte of an argument or file name that is not UTF-8
    return f"\\x{ord(char) - 0xDC00:02x}" if is_byte else char.encode("unicode_escape").decode()
