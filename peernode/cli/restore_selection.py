"""Selects the lines of a backup that `restore --keyspace` and `--prefix` ask for."""

import posixpath
from collections.abc import Iterator
from os import fsencode
from unicodedata import normalize

from ..bridges.files.path_versions import is_within, parents_of
from ..bridges.main_loop import survey_reports
from ..bridges.saved_versions import parse_saved
from ..bridges.sql_keep.shared.page_store import HEAD_KEY, unpack_head
from ..client import Client, NewItem, NotFound, PeernodeError
from .argument_parsers import lookalike_keys
from .formats.jsonl import BlobChunk, BlobValue, ParsedLine
from .output import printable

NAMES_LISTED_MAX = 20


class Selection:
    """The part of a backup to restore: one keyspace, or all if it is None, and a key prefix.

    For files and rows, the prefix must be a whole path or the name of a table.
    """

    def __init__(self, node: Client, keyspace: str | None, prefix: str) -> None:
        self.keyspace = None if keyspace is None else normalize("NFC", keyspace).strip()
        self._prefix = fsencode(prefix)
        self._table = prefix.strip().rstrip("/").strip('"').casefold()
        path = relative_path(node, self.keyspace, self._prefix)
        self._paths = {path, *lookalike_keys(path)}
        self._parents = {parent for path in self._paths for parent in parents_of(path)}
        self.is_everything = keyspace is None and not prefix

    def is_parent(self, path: bytes) -> bool:
        """Return whether a path is selected only because the selected files cannot exist without it."""
        return path in self._parents

    def filter(self, lines: Iterator[ParsedLine]) -> Iterator[ParsedLine]:
        """Yield the selected keys, each keyspace after its definition. Raises NotFound if there are none."""
        definitions: dict[str, ParsedLine] = {}
        parents: list[ParsedLine] = []
        names: set[str] = set()
        databases: set[str] = set()
        is_found = False
        for line in lines:
            name = line.metadata["keyspace"] if line.metadata else line.keyspace or self.keyspace or "default"
            names.add(name)
            if self.keyspace not in (None, name) or name in databases:
                continue
            line = line._replace(keyspace=name)  # the lines of an export name no keyspace
            if line.metadata:
                definitions[name] = line
            elif self._prefix and is_database_head(line):
                databases.add(name)
            elif self._matches(line):
                if name in definitions:
                    yield definitions.pop(name)
                yield from (line for line in parents if line.keyspace == name)
                yield line
                parents = []
                is_found |= not isinstance(line.item, BlobChunk)
            elif isinstance(line.item, NewItem) and self.is_parent(line.item.key):
                saved = parse_saved(line.item.key, line.item.value)
                parents += [line] if saved and saved.is_directory else []
        if not self._prefix and self.keyspace in names:
            yield from definitions.values()
        elif not is_found:
            raise self._no_match_error(names, databases)

    def _matches(self, line: ParsedLine) -> bool:
        if not self._prefix:
            return True
        item = line.item
        key = item.key if item else line.expired_key
        saved = parse_saved(key, item.value) if isinstance(item, NewItem | BlobValue) else None
        if saved and saved.table:
            is_raw = self._prefix.startswith(b"[") and key.startswith(self._prefix)
            return is_raw or saved.table.casefold() == self._table
        if saved:
            return is_within(key, self._paths)
        # Only the line after the chunks shows whether they are a file's. Chunks without that line are ignored.
        return key.startswith(self._prefix) or (isinstance(item, BlobChunk) and is_within(key, self._paths))

    def _no_match_error(self, names: set[str], databases: set[str]) -> PeernodeError:
        if self.keyspace is not None and self.keyspace not in names:
            listed = [printable(name.encode()) for name in sorted(names)[:NAMES_LISTED_MAX]]
            return NotFound(
                f"the backup has no keyspace {printable(self.keyspace.encode(errors='surrogateescape'))}",
                hint=f"it has: {', '.join(listed) or 'none'}{', ...' * (len(names) > len(listed))}",
            )
        if self.keyspace in databases:
            text = "a database of `sql keep` can be restored only as a whole"
            return PeernodeError(text, code="invalid", hint="omit --prefix")
        return NotFound(
            f"nothing in the backup matches --prefix {printable(self._prefix)}",
            hint="give the start of a key, the name of a table, or a whole path within the synchronized directory",
        )


def relative_path(node: Client, keyspace: str | None, typed: bytes) -> bytes:
    """Return a path as `files` stores it. An absolute path may begin with the directory of a running bridge."""
    path = posixpath.normpath(typed)
    if path.startswith(b"/"):
        roots = {
            report["place"].encode(errors="surrogateescape")
            for report in survey_reports(node, "files")[0]
            if report["keyspace"] == keyspace
        }
        path = path.removeprefix(
            max((root for root in roots if is_within(path, [root])), key=len, default=b"")
        )
    return b"" if path == b"." else path.lstrip(b"/")


def is_database_head(line: ParsedLine) -> bool:
    item = line.item
    return isinstance(item, NewItem) and item.key == HEAD_KEY and unpack_head(item.value) is not None
