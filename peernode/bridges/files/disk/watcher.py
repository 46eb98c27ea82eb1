"""Finds the paths in a directory tree that may have changed, using inotify(7) and full scans.

Creating, deleting or moving a subdirectory triggers a full scan, which also updates the inotify watches.
"""

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

from inotify_simple import INotify, flags

from ...inotify_listener import ENTRY_EVENTS, InotifyListener
from ..ignore.rules import TEMP_PREFIX, IgnoreRules
from ..path_versions import StatSignature
from .directory_io import MISSING_PATH_ERRNOS, SyncedDirectory, signature_of
from .read_only import real_mode
from .staged_file import STAGED_PREFIX

RESCAN_EVENTS = flags.Q_OVERFLOW | flags.UNMOUNT | flags.DELETE_SELF | flags.MOVE_SELF
WATCHED_EVENTS = (
    ENTRY_EVENTS | flags.MODIFY | flags.ATTRIB | flags.CLOSE_WRITE | flags.DELETE_SELF | flags.MOVE_SELF
)


class FileWatcher:
    """Watches a directory tree with inotify.

    A background thread adds to `changed_paths` or sets `needs_full_scan`, and then calls `wake`. If inotify cannot
    report every change, `inotify_error` gives the reason.
    """

    def __init__(self, directory: SyncedDirectory, wake: Callable[[], None]) -> None:
        self._directory = directory
        self._root = os.fsencode(directory.root)
        self._wake = wake
        self.changed_paths: set[bytes] = set()
        self.needs_full_scan, self.inotify_error = True, ""
        self.unreadable: dict[bytes, str] = {}
        """The directories that the last walk could not list, with the error."""
        self._directories: dict[int, bytes] = {}
        self._lock = threading.Lock()
        self._inotify: INotify | None = None
        try:
            self._inotify = InotifyListener(self._on_events).inotify
        except OSError, AttributeError:
            self.inotify_error = "inotify is unavailable (check fs.inotify.max_user_instances)"

    def walk(self, ignore_rules: IgnoreRules) -> Iterator[tuple[bytes, StatSignature]]:
        """Yield all paths that are synchronized, and renew the watches and `unreadable`."""
        self.needs_full_scan = False
        watched = set[int]()
        unreadable = dict[bytes, str]()
        for path, signature in walk(
            self._root, ignore_rules, unreadable, lambda prefix: watched.add(self._watch(prefix))
        ):
            name = path.rpartition(b"/")[2]
            if name.startswith(STAGED_PREFIX):
                continue
            if name.startswith(TEMP_PREFIX):
                self._directory.clean_up(path)
                continue
            if real_mode(signature[0]) != signature[0]:
                self._directory.clean_up(path + b"/")
            yield path, signature
        if real_mode(mode := self._directory.root.stat().st_mode) != mode:
            self._directory.clean_up(b"")
        self.unreadable = unreadable
        for watch in self._directories.keys() - watched:
            del self._directories[watch]
            with suppress(OSError):
                self._inotify and self._inotify.rm_watch(watch)

    def _watch(self, prefix: bytes) -> int:
        if self._inotify is None:
            return -1
        try:
            watch: int = self._inotify.add_watch(
                self._root + b"/" + prefix, WATCHED_EVENTS | flags.ONLYDIR | flags.EXCL_UNLINK
            )
        except OSError as error:
            if error.errno == errno.ENOSPC:
                self.inotify_error = "the inotify watch limit is reached (raise fs.inotify.max_user_watches)"
            return -1
        self._directories[watch] = prefix
        return watch

    def collect(self) -> None:
        """Process the events that the kernel has queued so far."""
        with self._lock:
            if self._inotify:
                for event in self._inotify.read(timeout=0):
                    prefix, name = self._directories.get(event.wd), os.fsencode(event.name)
                    may_reveal = ENTRY_EVENTS | (flags.ATTRIB if self.unreadable else 0)
                    if event.mask & RESCAN_EVENTS or (event.mask & flags.ISDIR and event.mask & may_reveal):
                        self.needs_full_scan = True
                    elif prefix is not None and name and not name.startswith(TEMP_PREFIX):
                        self.changed_paths.add(prefix + name)

    def _on_events(self, _: INotify) -> None:
        self.collect()
        self._wake()


def walk(
    root: bytes,
    ignore_rules: IgnoreRules,
    unreadable: dict[bytes, str],
    enter: Callable[[bytes], object] = id,
    start: bytes = b"",
) -> Iterator[tuple[bytes, StatSignature]]:
    """Yield the paths below `root` that are not ignored, and the bridge's temporary files.

    `enter` is called with the prefix of each directory before it is listed. Errors are added to `unreadable`.
    `start` limits the walk to a subdirectory, and ends with a slash.
    """
    remaining = [start]
    while remaining:
        enter(prefix := remaining.pop())
        try:
            with os.scandir(root + b"/" + prefix) as entries:
                for entry in entries:
                    path, is_directory = prefix + entry.name, entry.is_dir(follow_symlinks=False)
                    if entry.name.startswith(TEMP_PREFIX):
                        yield path, ()
                    elif not ignore_rules.is_ignored(path, is_directory):
                        remaining += [path + b"/"] * is_directory
                        signature: StatSignature = (0,)  # if stat fails, reading the path reports the error
                        with suppress(OSError):
                            signature = signature_of(entry.stat(follow_symlinks=False))
                        yield path, signature
        except OSError as error:
            if error.errno not in MISSING_PATH_ERRNOS:
                unreadable[prefix.removesuffix(b"/")] = error.strerror or str(error)
