"""Cleans up names and addresses that were pasted from an email, a chat or a web page, and text saved by editors."""

import json
from codecs import BOM_UTF8
from unicodedata import normalize

SURROUNDING_CHARS = " \t\r\n\"'`<>,;\u2018\u2019\u201c\u201d\u201e\u00ab\u00bb"
"""The whitespace, quotes and punctuation that are stripped from both ends of pasted text."""
REPLACEMENTS = {
    **dict.fromkeys((0xAD, 0x200B, 0x200C, 0x200D, 0x200E, 0x200F, 0x2060, 0xFEFF)),  # zero-width characters
    **dict.fromkeys((0x2010, 0x2011, 0x2012, 0x2013, 0x2014, 0x2212), "-"),
}


class NotUtf8Error(ValueError):
    """Text has another encoding than UTF-8. The message says how to convert it from the probable `encoding`."""

    def __init__(self, encoding: str = "CP1252") -> None:
        super().__init__(f"not valid UTF-8; save it as UTF-8, for example with: iconv -f {encoding} -t UTF-8")


def normalize_pasted(text: str) -> str:
    """Return `text` in NFKC, with ASCII hyphens and without invisible characters or surrounding quotes."""
    return normalize("NFKC", text.translate(REPLACEMENTS)).strip(SURROUNDING_CHARS)


def as_utf8(content: bytes) -> bytes:
    """Return the content of a text file without a byte order mark. Raises `NotUtf8Error` for UTF-16 and UTF-32.

    Other bytes are not checked, because a password or a comment may contain any.
    """
    encoding = json.detect_encoding(content)
    is_binary = "\0" <= content[:4].decode(encoding, "replace") < "\t"
    if not (encoding.startswith("utf-8") or is_binary):
        raise NotUtf8Error(encoding.upper().replace("-LE", "LE").replace("-BE", "BE"))
    return content.removeprefix(BOM_UTF8)


def decode_utf8(content: bytes) -> str:
    """Decode the content of a text file, which may have a byte order mark. Raises `NotUtf8Error`."""
    content = as_utf8(content)
    if b"\0" in content:
        raise NotUtf8Error("UTF-16")
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise NotUtf8Error from None
