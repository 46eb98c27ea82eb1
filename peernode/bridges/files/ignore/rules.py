"""Decides which paths are neither sent nor written: temporary files, managed databases, and ignore files' matches."""

import os
import re
import stat
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from ....text.pasted_input import NotUtf8Error, decode_utf8
from ...main_loop import invalid_error
from ..path_versions import CONFLICT_SUFFIX
from .databases import Databases
from .patterns import IgnorePattern, parse

IGNORE_FILE = b".peernodeignore"
TEMP_PREFIX = b".peernode-aside-"
"""The prefix of the temporary names under which files are written."""
DEFAULT_IGNORES = (
    *(".hg", ".svn", "lost+found", ".DS_Store", ".nfs????????????????*", ".fuse_hidden*"),
    *("*~", "*.tmp", "*.swp", ".*.sw[a-x]", "4913", ".#*", r"\#*#", ".goutputstream-*", "*.kate-swp"),
    *("*___jb_tmp___", "*___jb_old___", ".~lock.*#", "*.crswap"),
)
"""Patterns that are ignored by default. An ignore file can override them, for example with `!*.tmp`."""
DEFAULT_PATTERNS = [pattern for line in DEFAULT_IGNORES if (pattern := parse(line.encode()))]
CACHED_PATHS_MAX = 1 << 17
SYNTAX_HINT = "write the pattern as in .gitignore, with / between directories"


class IgnoreFile(NamedTuple):
    """A parsed ignore file. `errors` has a message for each invalid line."""

    content: bytes
    patterns: list[IgnorePattern]
    errors: list[str]


class IgnoreRules:
    """The rules from all ignore files in a directory tree. Each file is read on first use.

    The constructor raises PeernodeError if the top-level file has an invalid line. `is_ignored` raises OSError if a
    file cannot be read. `preview` has contents to assume for some ignore files, to show the effect of a change.
    """

    def __init__(self, root: Path, *, preview: Mapping[bytes, bytes] = {}) -> None:
        self._root = root
        self._files: dict[bytes, IgnoreFile] = {}
        """Parsed ignore files by path. A file that does not exist is cached as empty."""
        self._watched = {IGNORE_FILE}
        """The ignore files that `refresh` checks: those that exist, once existed, or are about to be written."""
        self.is_excluded = lru_cache(CACHED_PATHS_MAX)(self._match)
        self.databases = Databases(root)
        self._preview = preview
        self.refused: dict[bytes, IgnoreRules] = {}
        """For each path whose incoming change is refused, the rules that it would give. They hide paths too."""
        if not preview and (errors := self._file(IGNORE_FILE).errors):
            raise invalid_error(errors[0], SYNTAX_HINT)

    @property
    def problem(self) -> str:
        """A message about the first invalid line in any ignore file, or "" if all lines are valid."""
        errors = [
            error for path in sorted(self._watched & self._files.keys()) for error in self._files[path].errors
        ]
        return f"{errors[0]}, so it ignores nothing; {SYNTAX_HINT}" if errors else ""

    def is_ignored(self, path: bytes, is_directory: bool) -> bool:
        """Return whether `path` is neither sent nor written. No pattern can include a managed database."""
        return (
            self.databases.is_managed(path)
            or self.databases.is_log(path)
            or self.is_excluded(path, is_directory)
            or any(rules.is_excluded(path, is_directory) for rules in self.refused.values())
        )

    def links(self) -> dict[bytes, list[bytes]]:
        """Return the ignore files that are symbolic links, by the path of their target."""
        root, links = os.fsencode(self._root), defaultdict[bytes, list[bytes]](list)
        for path in self._watched:
            if (target := os.path.realpath(root + b"/" + path).removeprefix(root + b"/")) != path:
                links[target].append(path)
        return links

    def refresh(self, changed_paths: Iterable[bytes], blocked: Container[bytes] = ()) -> bool:
        """Reread the known ignore files and any in `changed_paths`. Forget the refusals that are no longer `blocked`.

        Return whether the rules have changed, or a database is no longer managed.
        """
        refused = {path: rules for path, rules in self.refused.items() if path in blocked}
        is_released = self.databases.refresh() or refused != self.refused
        self.refused = refused
        self._watched.update(path for path in changed_paths if path.endswith(b"/" + IGNORE_FILE))
        paths = self._watched & self._files.keys()
        if all(read_ignore_file(self._root, path) == self._files[path].content for path in paths):
            return is_released
        self._files.clear()
        self.is_excluded.cache_clear()
        return True

    def _match(self, path: bytes, is_directory: bool) -> bool:
        """Return whether the patterns exclude `path`. The last matching line of the nearest ignore file decides.

        A conflict copy is matched under the name of its original.
        """
        parent, _, name = path.rpartition(b"/")
        if name == b".git" or name.startswith(TEMP_PREFIX) or (parent and self.is_excluded(parent, True)):
            return True
        original = CONFLICT_SUFFIX.sub(b"", path)
        if original.rpartition(b"/")[2] == IGNORE_FILE:
            return False
        starts = [0, *(slash.end() for slash in re.finditer(b"/", original))]
        sources = [
            (self._file(original[:at] + IGNORE_FILE).patterns, original[at:]) for at in reversed(starts)
        ]
        for patterns, relative in (*sources, (DEFAULT_PATTERNS, original)):
            for pattern in reversed(patterns):
                if pattern.matches(relative, is_directory):
                    return not pattern.is_negated
        return False

    def _file(self, path: bytes) -> IgnoreFile:
        if path not in self._files:
            if len(self._files) >= CACHED_PATHS_MAX:
                self._files = {
                    other_path: self._files[other_path] for other_path in self._watched & self._files.keys()
                }
                self.is_excluded.cache_clear()
            content = self._preview[path] if path in self._preview else read_ignore_file(self._root, path)
            self._files[path] = parse_file(path, content)
            if self._files[path].content:
                self._watched.add(path)
        return self._files[path]


def read_ignore_file(root: Path, path: bytes) -> bytes:
    """Return the content of an ignore file, or nothing if there is none.

    Raises PeernodeError, which stops the bridge, unless it is in UTF-8: its patterns would let ignored files through.
    """
    file = root / os.fsdecode(path)
    try:
        is_file = stat.S_ISREG(file.stat().st_mode)
    except FileNotFoundError, NotADirectoryError:
        return b""
    except OSError:
        if path == IGNORE_FILE:
            raise
        return b""  # the subdirectory is inaccessible, and is reported as such
    content = b""
    with suppress(FileNotFoundError):
        content = file.read_bytes() if is_file else b""
    try:
        return decode_utf8(content).encode()
    except NotUtf8Error as error:
        raise invalid_error(f"the ignore file {file} is {error}", "then start this command again") from None


def parse_file(path: bytes, content: bytes) -> IgnoreFile:
    """Parse an ignore file. Lines end with LF or CRLF, or with CR if the file contains no LF."""
    file = IgnoreFile(content, [], [])
    for line_number, line in enumerate(content.split(b"\n" if b"\n" in content else b"\r"), 1):
        try:
            if pattern := parse(line.removesuffix(b"\r")):
                file.patterns.append(pattern)
        except ValueError as error:
            location = f"line {line_number} of {os.fsdecode(path)}, `{os.fsdecode(line.rstrip())}`,"
            file.errors.append(f"{location} is not a valid pattern: {error}")
    return file
