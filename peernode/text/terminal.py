"""Prepares text for a terminal: escapes control characters, measures display width, and truncates.

Text is truncated only between graphemes. A grapheme is what a reader sees as one character. It may have several
code points, such as a base and its combining marks, the two halves of a flag, or joined emoji. The rules are those
of Unicode Annex 29, as far as terminals follow them.
"""

from __future__ import annotations

from collections.abc import Iterator

JOINERS = "\u200c\u200d"
ALLOWED_UNPRINTABLE = {*JOINERS, "\u3000"}
"""Characters that `str.isprintable` rejects, but that emoji and ordinary text in some scripts need."""
REGIONAL_INDICATORS = range(0x1F1E6, 0x1F200)
SKIN_TONES = range(0x1F3FB, 0x1F400)
HANGUL_TRAILING_JAMO = range(0x1160, 0x1200)
"""The Hangul vowels and final consonants that form one syllable block with the preceding consonant."""
THAI_AM = "\u0e33\u0eb3"
EMOJI_SELECTOR = "\ufe0f"
VIRAMA = 9
"""The Unicode combining class of the virama, which joins two consonants in Indic scripts."""


def one_line(text: str) -> str:
    """Escape line breaks and control characters, since names, addresses and reasons may come from other nodes."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in ALLOWED_UNPRINTABLE else _escaped(char) for char in text
    )


def display_width(text: str) -> int:
    """Return the number of terminal columns that a line of text occupies."""
    return len(text) if text.isascii() else sum(map(_width, graphemes(text)))


def padded(text: str, width: int) -> str:
    return text + " " * (width - display_width(text))


def truncate(text: str, width: int) -> str:
    """Shorten a line to at most `width` terminal columns, ending with an ellipsis if anything was removed."""
    if display_width(text) <= width:
        return text
    prefix, remaining = [], width - 1
    for grapheme in graphemes(text):
        remaining -= _width(grapheme)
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


def graphemes(text: str) -> Iterator[str]:
    grapheme = ""
    for char in text:
        if grapheme and not _extends_grapheme(char, grapheme):
            yield grapheme
            grapheme = ""
        grapheme += char
    if grapheme:
        yield grapheme


def _extends_grapheme(char: str, grapheme: str) -> bool:
    """Return whether `char` continues the preceding `grapheme` rather than starting a new one."""
    from unicodedata import category, combining  # imported late: ASCII text does not need it

    code, last = ord(char), grapheme[-1]
    if code in REGIONAL_INDICATORS:
        return len(grapheme) == 1 and ord(last) in REGIONAL_INDICATORS
    return (
        char in JOINERS
        or category(char).startswith("M")
        or code in SKIN_TONES
        or code in HANGUL_TRAILING_JAMO
        or char in THAI_AM
        or (last == JOINERS[1] and category(char) in ("So", "Lo"))
        or (combining(last) == VIRAMA and category(char) == "Lo")
    )


def _width(grapheme: str) -> int:
    from unicodedata import category, east_asian_width

    if grapheme.isascii():
        return len(grapheme)
    if EMOJI_SELECTOR in grapheme or any(east_asian_width(char) in "WF" for char in grapheme):
        return 2
    return sum(not category(char).startswith("M") and char not in JOINERS for char in grapheme)


def _escaped(char: str) -> str:
    is_byte = "\udc80" <= char <= "\udcff"  # a byte of an argument or file name that is not UTF-8
    return f"\\x{ord(char) - 0xDC00:02x}" if is_byte else char.encode("unicode_escape").decode()
