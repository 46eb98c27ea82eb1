"""Chooses versions from a directory's history, and writes them back as new edits: `peernode files recover`."""

import os
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from ....client.blobs import Chunk, chunk_of, reference_of
from ....system.descriptors import open_fd
from ....text.point_in_time import format_time
from ...history_space import GAP_MS_MIN, WRONG_CLOCK_WARNING, late_arrival_warning
from ..disk.directory_io import UnsupportedPath
from ..ignore.databases import Databases
from ..large.large_format import read_chunks
from ..path_versions import ABSENT, DIRECTORY, LargeContent, PathState, is_safe_path, is_within, parents_of
from .archive import ArchivedVersion
from .replacer import Replacer

DROPPED_REASON = "this machine has not kept its content; try another one"
DAMAGED_REASON = "its content in the history is damaged"
TOO_NEW_REASON = "it did not exist at that time, or this machine has not kept the version that it had"
BELOW_FILE_REASON = "a file is brought back in place of its directory"

ACCIDENT_MS = 600_000
"""Changes this close to the last one in a subtree count as the same accident."""

History = dict[bytes, list[ArchivedVersion]]
"""The versions of each path, oldest first."""


def by_path(versions: Iterable[ArchivedVersion]) -> History:
    """Group versions by path. A version that was kept twice in a row, as after a crash, counts once."""
    history: History = {}
    for kept in versions:
        if not is_safe_path(kept.version.path):
            continue
        earlier = history.setdefault(kept.version.path, [])
        last = earlier[-1] if earlier else None
        if (
            last
            and last.version.summary.has_same_content(kept.version.summary)
            and (last.version.is_undo or last.version.since_ms == kept.version.since_ms)
        ):
            earlier[-1] = last if last.version.is_undo and last.has_content else kept
        else:
            earlier.append(kept)
    return history


class Choice(NamedTuple):
    """The version to bring back for each path, parents first, and the reasons why other paths have none.

    The paths in `unknown` had a version that this machine has missed. Those in `skipped` are left alone on purpose.
    """

    versions: dict[bytes, ArchivedVersion]
    unknown: dict[bytes, str]
    skipped: dict[bytes, str]


def choose(history: History, scope: bytes, before_ms: int | None) -> Choice:
    """Choose a version for each path in `scope`. An empty scope covers all paths.

    With `before_ms`, that is the version that the path had just before then. A path that has not changed since is
    left out, unless it is the file `scope` itself and was deleted earlier. Otherwise it is the newest version, not
    counting those that a recovery has replaced, so that a second recovery does not undo the first.
    """
    chosen, unknown, skipped = choice = Choice({}, {}, {})
    for path in sorted(path for path in history if is_within(path, [scope])):
        versions = without_gaps(history[path])
        if before_ms is None:
            kept = next((version for version in reversed(versions) if not version.version.is_undo), None)
        elif reason := gap_reason(history[path], before_ms):
            unknown[path] = reason
            continue
        elif kept := next((version for version in versions if version.at_ms >= before_ms), None):
            if kept.version.since_ms >= before_ms:
                skipped[path] = TOO_NEW_REASON
                continue
        elif path == scope and versions and versions[-1].version.is_deleted:
            kept = versions[-1] if versions[-1].version.summary.kind != DIRECTORY else None
        if not kept:
            continue
        if all(
            chosen[parent].version.summary.kind == DIRECTORY
            for parent in parents_of(path)
            if parent in chosen
        ):
            chosen[path] = kept
        else:
            skipped[path] = BELOW_FILE_REASON
    return choice


def by_arrival(entries: list[ArchivedVersion]) -> list[ArchivedVersion]:
    """Return a path's old versions, dated by when this machine had them instead of by their writers' clocks."""
    entries = [
        version for version in entries if version.version.summary.kind != ABSENT or version.version.arrived_ms
    ]
    redated = []
    for last, kept in zip([None, *entries], entries, strict=False):
        since_ms, until_ms = kept.version.since_ms, kept.arrived_ms
        if last:
            since_ms = max(since_ms if since_ms > last.at_ms else 0, last.arrived_ms)
        version = kept.version._replace(since_ms=since_ms, until_ms=until_ms, certain_ms=until_ms)
        redated.append(kept._replace(version=version, at_ms=until_ms))
    return redated


def clock_warnings(
    history: History, scope: bytes, choice: Choice, before_ms: int
) -> Iterator[tuple[bytes, str]]:
    """Yield each path, with a warning, for which `choice` has the right version only if the writer's clock was right.

    For such a path, the writer's timestamp and the time of arrival here lie on different sides of `before_ms`.
    """
    for path in sorted(path for path in history if is_within(path, [scope])):
        entries = history[path] if path in choice.versions else without_gaps(history[path])
        if late := [
            why
            for version in entries
            if (why := late_arrival_warning(version.at_ms, version.arrived_ms, before_ms))
        ]:
            doubt = late[-1]
        elif any(version.arrived_ms < before_ms <= version.at_ms - GAP_MS_MIN for version in entries):
            doubt = WRONG_CLOCK_WARNING
        else:
            continue
        yield path, f"{doubt}; --arrived writes the last state that had arrived"


def without_gaps(entries: Iterable[ArchivedVersion]) -> list[ArchivedVersion]:
    """Return the entries that describe a version, and not only a gap."""
    return [version for version in entries if version.version.summary.kind != ABSENT]


def gap_reason(entries: list[ArchivedVersion], before_ms: int) -> str:
    """Return why this machine cannot know the version that a path had just before a time, or "" if it can."""
    gap = next(
        (
            version.version
            for version in entries
            if version.version.certain_ms < before_ms <= version.version.until_ms
        ),
        None,
    )
    if gap is None:
        return ""
    reason = f"this machine has missed versions before {format_time(gap.until_ms)}; try another machine"
    if gap.summary.kind == ABSENT:
        return reason
    return f"{reason}, or get an older version by naming only this path with --before {format_time(gap.certain_ms)}"


def is_part_of_accident(replacer: Replacer, history: History, kept: ArchivedVersion, last_ms: int) -> bool:
    """Return whether the recovery of a whole subtree, whose last change was at `last_ms`, includes a version.

    A file that exists is rolled back only if it changed at about that time, and has not been rolled back already.
    """
    path = kept.version.path
    if not replacer.directory.signature(path):
        return True
    earlier = [version for version in without_gaps(history[path]) if version.at_ms < kept.at_ms][-1:]
    is_undone = any(
        version.version.summary.has_same_content(replacer.read(path).summary) for version in earlier
    )
    return kept.at_ms >= last_ms - ACCIDENT_MS and not is_undone


def bring_back(replacer: Replacer, history: History, kept: ArchivedVersion, *, dry_run: bool = False) -> bool:
    """Write a version to its path, with the current time. Return False if the path has that content already.

    Missing parents get the mode and owner with which they were deleted. Raises OSError.
    """
    path, summary = kept.version.path, kept.version.summary
    current = replacer.read(path)
    if current.summary.has_same_content(summary):
        return False
    if Databases(replacer.directory.root).is_managed(path):
        raise UnsupportedPath(
            "`sql keep` or `sql sync` manages this database; restore a backup of it with SQLite"
        )
    with content_of(kept) as (content, chunks):
        if dry_run:
            deque(chunks, maxlen=0)
            return True
        for parent in reversed(
            [parent for parent in parents_of(path) if parent and not replacer.directory.signature(parent)]
        ):
            summaries = (version.version.summary for version in reversed(history.get(parent, ())))
            known = next(
                (state for state in summaries if state.kind == DIRECTORY), PathState(DIRECTORY, mode=0o755)
            )
            replacer.replace(parent, PathState(), known)
        replacer.replace(path, current, summary._replace(content=content, modified_ns=time.time_ns()), chunks)
    return True


@contextmanager
def content_of(kept: ArchivedVersion) -> Iterator[tuple[bytes, Iterable[bytes]]]:
    """Yield the `PathState.content` of a version, and the chunks of a large file. Both are verified."""
    summary = kept.version.summary
    if not kept.has_content:
        raise UnsupportedPath(DROPPED_REASON)
    with open_fd(os.fsencode(kept.file), os.O_RDONLY, None) as file:
        if summary.large_size:
            yield LargeContent(summary.content), verified(read_chunks(file), summary.content)
        elif (
            summary._replace(content=(content := os.pread(file, kept.version.size, kept.offset))).summary
            == summary
        ):
            yield content, ()
        else:
            raise UnsupportedPath(DAMAGED_REASON)


def verified(chunks: Iterable[bytes], reference: bytes) -> Iterator[bytes]:
    hashes: list[Chunk] = []
    for chunk in chunks:
        hashes.append(chunk_of(chunk))
        yield chunk
    if not hashes or reference_of(hashes).packed != reference:
        raise UnsupportedPath(DAMAGED_REASON)
