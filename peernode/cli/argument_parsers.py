"""Normalizes typed or pasted arguments. Keys and values keep their bytes; names and versions are made canonical.

Functions with the parameters (context, parameter, value) are click callbacks.
"""

import os
import re
from typing import Any
from unicodedata import normalize

import click

from ..text.file_names import find_mistake, shown_name
from ..text.pasted_input import SURROUNDING_CHARS, normalize_pasted

TICKET_CHARS_MIN = 63
"""The maximum length of a DNS label. A longer word that starts with `pn1` is taken for a ticket, not a host."""
VERSION_PREFIX = re.compile(r"^(?:ok\s+|.*\bversion\b[\"'\s:=]+)", re.DOTALL)
"""Matches the text that commands print before a version, which users may paste along with the version."""
REDIS_DATABASES = tuple(map(str, range(16)))
"""The database numbers that Redis clients may select."""


class FileName(click.Path):
    """The click type of a file or directory. It refuses a name that was mangled on its way, or is a secret."""

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> Any:
        file_name(context, param, os.fspath(value))
        return super().convert(value, param, context)


class SecretFileName(FileName):
    """The click type of an existing file that holds a secret. The name of a missing file is not printed."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(exists=True, dir_okay=False, **settings)

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> Any:
        if not (os.path.lexists(value) or (self.allow_dash and value == "-")):
            self.fail(find_mistake(value) or f"the file {shown_name(value)} does not exist", param, context)
        return super().convert(value, param, context)


def file_name(
    context: click.Context | None, parameter: click.Parameter | None, value: str | None
) -> str | None:
    """Refuse the same mistakes as `FileName`, in an argument that need not be a file."""
    if value is not None and (mistake := find_mistake(value)):
        raise click.BadParameter(mistake, context, parameter)
    return value


def lookalike_keys(key: bytes) -> list[bytes]:
    """Return the keys that look like `key` but have different bytes.

    These are its composed and decomposed Unicode forms (macOS uses the latter), and the key without surrounding
    whitespace (a script with Windows line endings appends a carriage return to the last argument of a line).
    """
    decoded = key.decode(errors="surrogateescape")
    forms = {decoded.strip(), normalize("NFC", decoded), normalize("NFD", decoded)} - {decoded, ""}
    return [form.encode(errors="surrogateescape") for form in sorted(forms)]


def shell_quote(key: bytes) -> str:
    """Quote a key as `$'...'`, so that pasting it into a shell preserves every byte."""
    escaped = "".join(
        chr(byte) if 32 <= byte < 127 and byte not in b"'\\" else f"\\x{byte:02x}" for byte in key
    )
    return f"$'{escaped}'"


def text(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Decode a text argument so that all nodes read it alike, regardless of the user's locale."""
    return None if value is None else as_unicode(value)


def to_nfc(value: str) -> str:
    """Normalize text to Unicode NFC, the form in which tags are compared. macOS input may be NFD."""
    return value if value.isascii() else normalize("NFC", as_unicode(value))


def as_unicode(value: str) -> str:
    """Decode as UTF-8 the bytes of an argument that the locale could not decode."""
    return value.encode(errors="surrogateescape").decode(errors="surrogateescape")


def tags(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    """Parse KEY=VALUE arguments into tags. Further validation is left to the daemon."""
    parsed = {}
    for tag in map(to_nfc, values):
        key, equals, value = tag.partition("=")
        if not key or not equals:
            raise click.BadParameter(f"{tag!r}: expected KEY=VALUE", context, parameter)
        parsed[key] = value
    return parsed


def databases(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[int, str]:
    """Parse NUMBER=KEYSPACE arguments into a map from Redis database number to keyspace."""
    keyspaces = {}
    for value in map(to_nfc, values):
        number, _, keyspace = value.partition("=")
        if number not in REDIS_DATABASES or not keyspace:
            text = (
                f"{value!r}: expected NUMBER=KEYSPACE with a number up to "
                f"{len(REDIS_DATABASES) - 1}, such as 0=default"
            )
            raise click.BadParameter(text, context, parameter)
        keyspaces[int(number)] = keyspace
    return keyspaces


def conditions(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    """Parse [KEYSPACE=]MODE arguments into a map from keyspace to mode. The empty name stands for all others."""
    modes = {}
    for value in map(to_nfc, values):
        keyspace, _, mode = value.rpartition("=")
        modes[keyspace.strip()] = mode = mode.strip().lower()
        if mode not in ("strict", "available", "local"):
            text = f"{value!r}: expected strict, available or local, optionally after KEYSPACE="
            raise click.BadParameter(text, context, parameter)
    return modes


def node(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Normalize a node name or cluster name, which includes converting it to lower case."""
    return None if value is None else normalize_pasted(value).lower()


def version(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Normalize a version or other id that the user copied from peernode's output."""
    return None if value is None else normalize_id(value)


def normalize_id(text: str) -> str:
    """Extract a lower-case id from pasted output, dropping labels, quotes and whitespace."""
    words = VERSION_PREFIX.sub("", normalize_pasted(text)).strip(SURROUNDING_CHARS).partition('"')[0]
    return "".join(words.split()).lower()


def token(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Remove whitespace from a pasted token. Tokens are case-sensitive, so the case is kept."""
    return None if value is None else "".join(normalize_pasted(value).split())


def split_list(value: str) -> list[str]:
    """Split an argument into names or addresses at commas, semicolons and whitespace."""
    return [normalize_pasted(word) for word in re.split(r"[\s,;]+", normalize_pasted(value)) if word]


def nodes(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Parse node names. Each argument may contain several names."""
    return tuple(word.lower() for value in values for word in split_list(value) or [value])


def seeds(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Parse seed addresses. Each argument may contain several addresses."""
    addresses = [word for value in values for word in split_list(value) or [value]]
    for previous, word in zip(["0", *addresses], addresses, strict=False):
        if word.isdecimal() and ":" not in previous and not previous.isdecimal():
            raise click.BadParameter(
                f"{previous} {word}: separate host and port with a colon, as in {previous}:{word}",
                context,
                parameter,
            )
        if word.startswith("pn1") and len(word) > TICKET_CHARS_MIN:
            raise click.BadParameter(
                "this is a ticket, not an address; pass it with --ticket", context, parameter
            )
    return tuple(addresses)
