"""Refuses an incoming change of the ignore rules that would uncover a local file, which may be a secret."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from ....text.pasted_input import NotUtf8Error, decode_utf8
from ..disk.directory_io import UnsupportedPath
from ..disk.watcher import walk
from ..path_versions import LINK, PathState, display_path
from ..state_db import StateDb
from .rules import IGNORE_FILE, IgnoreRules, read_ignore_file


def check_uncovers_nothing(
    root: Path, rules: IgnoreRules, state_db: StateDb, path: bytes, body: PathState, ignore_files: list[bytes]
) -> None:
    """Raise UnsupportedPath if writing `body` to `path` would uncover a file that has not been sent.

    `ignore_files` are those that have the content of `path`: itself, or symbolic links to it.
    """
    content = b""
    if body.kind == LINK:
        content = read_ignore_file(root, os.path.dirname(b"./" + path) + b"/" + body.content)  # noqa: PTH120
    else:
        with suppress(NotUtf8Error):
            content = decode_utf8(body.content).encode()
    changed = IgnoreRules(root, preview=dict.fromkeys(ignore_files, content))
    start = ignore_files[0].removesuffix(IGNORE_FILE) if len(ignore_files) == 1 else b""
    for found, signature in walk(os.fsencode(root), changed, {}, start=start):
        is_unsent = (
            signature and not stat.S_ISDIR(signature[0]) and signature != state_db.get(found).signature
        )
        if is_unsent and rules.is_excluded(found, False):
            rules.refused[path] = changed
            raise UnsupportedPath(
                f"it was changed on another machine, but still hides {display_path(found)} on this one; "
                "move the hidden files away, or make the same change here to distribute them"
            )
