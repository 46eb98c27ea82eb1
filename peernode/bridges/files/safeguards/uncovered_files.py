"""Finds the local files, which may be secrets, that a new version of an ignore file would no longer hide."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ....text.pasted_input import NotUtf8Error, decode_utf8
from ..disk.watcher import walk
from ..ignore.rules import IGNORE_FILE, IgnoreRules, read_ignore_file
from ..path_versions import LINK, PathState, StatSignature


def rules_after(root: Path, path: bytes, body: PathState, files: list[bytes]) -> IgnoreRules:
    """Return the rules once `path` has `body`. `files` are the ignore files that have its content."""
    content = b""
    if body.kind == LINK:
        content = read_ignore_file(root, (b"./" + path).rpartition(b"/")[0] + b"/" + body.content)
    else:
        with suppress(NotUtf8Error):
            content = decode_utf8(body.content).encode()
    return IgnoreRules(root, preview=dict.fromkeys(files, content))


def uncovered_files(
    root: Path, rules: IgnoreRules, changed: IgnoreRules, files: list[bytes]
) -> Iterator[tuple[bytes, StatSignature]]:
    """Yield the files that `rules` hide, and that `changed`, which differs in the ignore files `files`, does not."""
    start = files[0].removesuffix(IGNORE_FILE) if len(files) == 1 else b""
    for found, signature in walk(os.fsencode(root), changed, {}, start=start):
        if signature and not stat.S_ISDIR(signature[0]) and rules.is_excluded(found, False):
            yield found, signature
