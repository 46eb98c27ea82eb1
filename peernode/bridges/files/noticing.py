"""Which paths of a folder may have changed: as the kernel tells, and by looking through all of it.

A change of a subfolder is a reason to look through everything, which also puts the watches right. See inotify(7).
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from inotify_simple import INotify, flags

from .entries import Stamp
from .folder import stamp_of
from .ignoring import ASIDE, Ignoring

OF_NAMES = flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO
OF_ALL = flags.Q_OVERFLOW | flags.UNMOUNT | flags.DELETE_SELF | flags.MOVE_SELF
WATCHED = OF_NAMES | flags.MODIFY | flags.ATTRIB | flags.CLOSE_WRITE | flags.DELETE_SELF | flags.MOVE_SELF
GATHER_MS = 20
"""A file that is being written tells of each write."""


class Noticing:
    """A thread gathers `paths`, or sets `is_all_due`, and calls `ring`. `deaf`: why the kernel does not tell all."""

    def __init__(self, root: Path, ring: Callable[[], None]) -> None:
        self._root, self._ring = os.fsencode(root), ring
        self.paths: set[bytes] = set()
        self.is_all_due, self.deaf = True, ""
        self._folders: dict[int, bytes] = {}
        self._kernel: INotify | None = None
        try:
            self._kernel = INotify()
        except (OSError, AttributeError):
            self.deaf = "the kernel gives no notifications (fs.inotify.max_user_instances)"
        else:
            threading.Thread(target=self._listen, args=(self._kernel,), daemon=True).start()

    def walk(self, ignoring: Ignoring) -> Iterator[tuple[bytes, Stamp]]:
        """All paths that go along. It removes what a bridge that was killed has left half-written."""
        self.is_all_due, left, watched = False, [b""], set[int]()
        while left:
            prefix = left.pop()
            watched.add(self._watch(prefix))
            with (
                suppress(OSError),
                os.scandir(self._root + b"/" + prefix) as found,
            ):  # it is looked at by itself
                for it in found:
                    with suppress(OSError):
                        path, is_folder = prefix + it.name, it.is_dir(follow_symlinks=False)
                        if it.name.startswith(ASIDE):
                            os.unlink(it.path)  # noqa: PTH108
                        elif not ignoring.has(path, is_folder):
                            left += [path + b"/"] * is_folder
                            yield path, stamp_of(it.stat(follow_symlinks=False))
        for watch in self._folders.keys() - watched:
            del self._folders[watch]
            with suppress(OSError):
                self._kernel and self._kernel.rm_watch(watch)

    def _watch(self, prefix: bytes) -> int:
        if self._kernel is None:
            return -1
        try:
            watch: int = self._kernel.add_watch(self._root + b"/" + prefix, WATCHED | flags.ONLYDIR)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                self.deaf = "the kernel watches no more folders (fs.inotify.max_user_watches)"
            return -1
        self._folders[watch] = prefix
        return watch

    def _listen(self, kernel: INotify) -> None:
        while True:
            for event in kernel.read(read_delay=GATHER_MS):
                prefix, name = self._folders.get(event.wd), os.fsencode(event.name)
                if event.mask & OF_ALL or (event.mask & flags.ISDIR and event.mask & OF_NAMES):
                    self.is_all_due = True
                elif prefix is not None and name and not name.startswith(ASIDE):
                    self.paths.add(prefix + name)
            self._ring()
