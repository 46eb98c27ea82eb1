"""Compares the actual content of a directory with the cluster's, without trusting inotify or modification times.

`compare` does so once, for `peernode files verify`. `FileScrubber` does so continuously, at a low rate, in a
running bridge.
"""

import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import islice
from zlib import crc32

from ....client import Client
from ....client.blobs import Blobs, Chunk, chunk_of, reference_of
from ....limits import (
    BRIDGE_BATCH_KEYS_MAX,
    CHUNKS_SCRUBBED_PER_S,
    FILES_SCRUBBED_PER_S,
    LARGE_FILES_SCRUB_S,
    LARGE_FILES_SCRUB_SAVE_S,
)
from ....text.progress import ProgressBar
from ...versions import StoredVersions
from ..disk.directory_io import SyncedDirectory, UnreadContent, UnsupportedPath
from ..disk.watcher import walk
from ..ignore.rules import IgnoreRules
from ..large.large_files import CHANGED_REASON, unsupported_reason
from ..large.large_format import file_version_store, read_chunks
from ..path_versions import (
    ABSENT,
    DIRECTORY,
    LargeContent,
    PathState,
    StatSignature,
    body_of,
    display_path,
    is_safe_path,
    resolve_siblings,
    size_of,
)
from ..safeguards.old_deletes import DirectoryStore
from ..state_db import StateDb

VERIFY_STEP_CHUNKS = 32
PASS_INTERVAL_S = 10.0
"""The pause between two passes of the scrubber over all paths."""
PASS_END = 1 << 32
"""The position of a finished pass over the large files."""


def compare(
    node: Client, keyspace: str, directory: SyncedDirectory, bar: ProgressBar, prefix: bytes = b""
) -> tuple[int, dict[bytes, str]]:
    """Compare a directory with the keys below `prefix`. Return the path count, and describe each difference."""
    ignore_rules = IgnoreRules(directory.root)
    store = file_version_store(node, keyspace, prefix)
    unreadable = dict[bytes, str]()
    local = {
        path for path, signature in walk(os.fsencode(directory.root), ignore_rules, unreadable) if signature
    }
    paths = sorted(local.union(filter(is_safe_path, keys_of(node, keyspace, prefix))))
    differences = {path or b".": f"cannot be read: {reason}" for path, reason in unreadable.items()}
    compared, blobs = 0, Blobs(node, keyspace)

    def is_local(path: bytes, is_directory: bool) -> bool:
        """Whether a path is ignored, or is a directory that only ignored files keep from being removed."""
        return ignore_rules.is_ignored(path, is_directory) or (
            is_directory and directory.has_only(path, is_local)
        )

    for start in range(0, len(paths), BRIDGE_BATCH_KEYS_MAX):
        for path, stored in store.read(paths[start : start + BRIDGE_BATCH_KEYS_MAX]).items():
            expected = current_body(stored)
            if path not in local and (
                expected.kind == ABSENT or ignore_rules.is_ignored(path, expected.kind == DIRECTORY)
            ):
                continue
            compared += 1
            try:
                on_disk = read_fully(directory, path, bar)
                reason = difference(on_disk, expected)
                needs_blobs = reason and on_disk.large_content and not prefix
                if needs_blobs and (unsupported := unsupported_reason(blobs)):
                    reason = f"cannot be synchronized: {unsupported}"
                if stored.versions and expected.kind == ABSENT and is_local(path, on_disk.kind == DIRECTORY):
                    continue
            except OSError as error:
                reason = f"cannot be synchronized: {error.strerror or error}"
            if not reason and (content := expected.large_content):
                is_complete = blobs.state(content.reference).is_complete
                reason = "" if is_complete else "is not completely stored by this node"
            if reason or (reason := "has concurrent versions in the cluster" * has_losers(stored)):
                differences[path] = reason
    return compared, differences


def read_fully(directory: SyncedDirectory, path: bytes, bar: ProgressBar) -> PathState:
    """Return the state of a path, however long it takes to read. Raises OSError."""
    try:
        return directory.read(path)
    except UnreadContent as unread:
        hasher = FileHasher(directory, path, unread.signature)
    with bar:
        bar.label = display_path(path)
        while not hasher.step(VERIFY_STEP_CHUNKS):
            bar.update(hasher.offset, size_of(hasher.signature))
    return directory.read(path)


class FileHasher:
    """Reads a large file in steps, and then tells the directory its content.

    The file is closed between steps, so that it can be unmounted, and its space returns if it is deleted.
    """

    def __init__(self, directory: SyncedDirectory, path: bytes, signature: StatSignature) -> None:
        self._directory = directory
        self.path = path
        self.signature = signature
        self._chunks: list[Chunk] = []
        self.offset = 0

    def step(self, count: int) -> bool:
        """Hash up to `count` chunks, and return whether the file is done. Raises OSError, also if it has changed."""
        with self._directory.open_file(self.path) as file:
            chunks = [chunk_of(content) for content in islice(read_chunks(file, self.offset), count)]
        if not chunks or self._directory.signature(self.path) != self.signature:
            raise UnsupportedPath(CHANGED_REASON)
        self._chunks += chunks
        self.offset += sum(chunk.size for chunk in chunks)
        if self.offset < size_of(self.signature):
            return False
        self._directory.remember(self.path, self.signature, LargeContent(reference_of(self._chunks).packed))
        return True


def keys_of(node: Client, keyspace: str, prefix: bytes) -> Iterator[bytes]:
    """Yield the keys that start with `prefix`, with the prefix removed.

    They are read through a watch, because a scan omits keys that have concurrent values (siblings).
    """
    with closing(node.watch(prefix, keyspace=keyspace)) as changes:
        while not changes.is_complete:
            if (change := changes.hear()) is not None:
                yield change.key.removeprefix(prefix)


def current_body(stored: StoredVersions) -> PathState:
    return body_of(resolve_siblings(stored)[0]) if stored.versions else PathState()


def has_losers(stored: StoredVersions) -> bool:
    return bool(stored.versions and resolve_siblings(stored)[1])


def difference(on_disk: PathState, expected: PathState) -> str:
    """Describe how a path differs from the cluster's version. Owners are left out: only root can set them."""
    if on_disk.kind == ABSENT != expected.kind:
        return "is missing from the local directory"
    if expected.kind == ABSENT != on_disk.kind:
        return "exists only in the local directory"
    if on_disk.kind != expected.kind:
        return f"is a {on_disk.kind} on this machine, and a {expected.kind} in the cluster"
    if on_disk.content != expected.content:
        return "has different content than the cluster's copy"
    if on_disk.mode != expected.mode:
        return f"has mode {on_disk.mode:o} on this machine, and {expected.mode:o} in the cluster"
    return ""


class LargeFileReader:
    """Reads all large files slowly, once a day by cluster time, and continues after a restart.

    The files are ordered by the CRC of their paths, so that one number in the state database records the position.
    """

    def __init__(self, directory: SyncedDirectory, state_db: StateDb, now_ms: Callable[[], int]) -> None:
        self._directory = directory
        self._state_db = state_db
        self._now_ms = now_ms
        self._began_ms = state_db.meta.get("scrub_began_ms", 0)
        self._hashers = self._hashers_from(state_db.meta.get("scrub_position", PASS_END))
        self._save_s = 0.0

    @property
    def is_reading(self) -> bool:
        return bool(self._hashers)

    def step(self, now_s: float) -> None:
        """Read the next few chunks, if a pass is running or due."""
        if not self._hashers:
            if abs((now_ms := self._now_ms()) - self._began_ms) < LARGE_FILES_SCRUB_S * 1000:
                return
            self._hashers = self._hashers_from(0)
            if not self._hashers:
                return
            self._began_ms = now_ms
        hasher = self._hashers.pop()
        with suppress(OSError):  # the full scan finds a file that has changed
            if not hasher.step(CHUNKS_SCRUBBED_PER_S):
                self._hashers.append(hasher)
        if now_s >= self._save_s or not self._hashers:
            self._save_s = now_s + LARGE_FILES_SCRUB_SAVE_S
            with suppress(sqlite3.OperationalError):  # on a full disk, a restart repeats some reads
                position = crc32(self._hashers[-1].path) if self._hashers else PASS_END
                self._state_db.set_meta("scrub_position", position)
                self._state_db.set_meta("scrub_began_ms", self._began_ms)

    def _hashers_from(self, position: int) -> list[FileHasher]:
        hashers = (
            FileHasher(self._directory, path, record.signature)
            for path, record in self._state_db.records.items()
            if record.signature and record.local.large_size and crc32(path) >= position
        )
        return sorted(hashers, key=lambda hasher: crc32(hasher.path), reverse=True)


class FileScrubber:
    """Finds changes that produced no notification, such as writes through a memory mapping.

    Each second it compares a few of the bridge's path records with both the directory and the keyspace. `next_s` is
    the monotonic time at which `step` next has work. Large files are read in a separate, daily pass, whose results
    the comparison then sees. With `blobs`, it also finds large files whose chunks the daemon has lost.
    """

    def __init__(
        self, directory: SyncedDirectory, state_db: StateDb, store: DirectoryStore, blobs: Blobs | None
    ) -> None:
        self._directory = directory
        self._state_db = state_db
        self._store = store
        self._blobs = blobs
        self._unconfirmed: list[bytes] = []
        """The large files whose chunks have not been looked up in this round."""
        self._remaining: list[bytes] = []
        self._large_files = LargeFileReader(directory, state_db, store.forgotten.clock.now_ms)
        self.next_s = self._next_round_s = time.monotonic() + 1

    def step(self, now_s: float, is_in_sync: Callable[[bytes], bool]) -> list[tuple[bytes, str]]:
        """Check the next few paths for which `is_in_sync` is true. Return (path, description) per mismatch."""
        if now_s < self.next_s:
            return []
        self._large_files.step(now_s)
        if self._blobs and not self._unconfirmed and now_s >= self._next_round_s:
            self._unconfirmed = [
                path for path, record in self._state_db.records.items() if record.local.large_size
            ]
            self._next_round_s = now_s + PASS_INTERVAL_S
        self._remaining = self._remaining or [
            path for path, record in self._state_db.records.items() if record.local.kind != ABSENT
        ]
        paths = list(filter(is_in_sync, self._remaining[-FILES_SCRUBBED_PER_S:]))
        del self._remaining[-FILES_SCRUBBED_PER_S:]
        self.next_s = now_s + (1 if self._remaining or self._large_files.is_reading else PASS_INTERVAL_S)
        results = [(path, self._difference(path, stored)) for path, stored in self._store.read(paths).items()]
        results += [(path, "has chunks that this node's daemon lacks") for path in self._incomplete_files()]
        return [(path, reason) for path, reason in results if reason and is_in_sync(path)]

    def _incomplete_files(self) -> Iterator[bytes]:
        if self._blobs is None:
            return
        for path in self._unconfirmed[-FILES_SCRUBBED_PER_S:]:
            local = self._state_db.get(path).local
            if local.large_size and self._blobs.state(LargeContent(local.content).reference).error:
                yield path
        del self._unconfirmed[-FILES_SCRUBBED_PER_S:]

    def _difference(self, path: bytes, stored: StoredVersions) -> str:
        """Describe how the file or the keyspace differs from the record of `path`, or return "".

        A file whose stat signature has changed is not reported, because the full scan will find it.
        """
        record = self._state_db.get(path)
        with suppress(OSError):
            if (
                self._directory.read(path).summary != record.local
                and self._directory.signature(path) == record.signature
            ):
                return "has new content, but the same size and times"
        if record.version and record.version.change not in stored.changes:
            return "has a version that the cluster lacks"
        return "has a newer version in the cluster" * (stored.context != record.context)
