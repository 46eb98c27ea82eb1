"""Which paths never go along, in either direction: what editors leave about, and what `.peernodeignore` names."""

from __future__ import annotations

import codecs
import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from pathspec import GitIgnoreSpec

from ..bridge import refusal
from .entries import CONFLICT

IGNORE_FILE = b".peernodeignore"
ASIDE = b".peernode-aside-"
"""How the names begin under which files are written."""
USUAL = (
    *(".hg", ".svn", "lost+found", ".DS_Store", ".nfs????????????????*", ".fuse_hidden*"),
    *("*~", "*.tmp", "*.swp", ".*.sw[a-x]", "4913", ".#*", r"\#*#", ".goutputstream-*", "*.kate-swp"),
    *("*___jb_tmp___", "*___jb_old___", ".~lock.*#", "*.crswap"),
)
"""The file may take one of these back, as with `!*.tmp`."""
PATHS_REMEMBERED = 1 << 17


class Ignoring:
    """The rules of a folder as they are now, written as those of git are."""

    def __init__(self, root: Path) -> None:
        self.text = text_of(root / os.fsdecode(IGNORE_FILE))
        lines = list(USUAL)
        for number, line in enumerate(self.text.splitlines(), 1):
            try:
                GitIgnoreSpec.from_lines([line])
            except ValueError:
                text = f"line {number} of {os.fsdecode(IGNORE_FILE)} is no pattern: {line!r}"
                raise refusal(text, "they are written as in .gitignore") from None
            lines.append(line)
        self._rules = GitIgnoreSpec.from_lines(lines)
        self.has = lru_cache(PATHS_REMEMBERED)(self._has)

    def _has(self, path: bytes, is_folder: bool) -> bool:
        """A conflict goes along where its file does."""
        parent, _, name = path.rpartition(b"/")
        if name == b".git" or name.startswith(ASIDE) or (parent and self.has(parent, True)):
            return True
        own = CONFLICT.sub(b"", path)
        return own != IGNORE_FILE and self._rules.match_file(os.fsdecode(own) + "/" * is_folder)


def text_of(file: Path) -> str:
    content = b""
    with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
        content = file.read_bytes()
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", errors="replace")
    return os.fsdecode(content.removeprefix(codecs.BOM_UTF8))
