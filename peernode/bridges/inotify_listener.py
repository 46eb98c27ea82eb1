"""Waits for the events of inotify(7) in a background thread, for the commands that watch files."""

import os
import select
import threading
import time
from collections.abc import Callable

from inotify_simple import INotify, flags

ENTRY_EVENTS = flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO
COALESCE_MS = 20
"""How long inotify events accumulate before they are read, since every write to a file produces one."""


class InotifyListener:
    """An inotify instance, and a thread that calls `on_events` when it has events. That function must read them.

    Raises OSError if inotify is unavailable, or AttributeError if the C library lacks it.
    """

    def __init__(self, on_events: Callable[[INotify], None]) -> None:
        self.inotify = INotify()
        self._closing = os.eventfd(0)
        self._thread = threading.Thread(target=self._listen, args=(on_events,), daemon=True)
        self._thread.start()

    def close(self) -> None:
        os.eventfd_write(self._closing, 1)
        self._thread.join()
        os.close(self._closing)
        self.inotify.close()

    def _listen(self, on_events: Callable[[INotify], None]) -> None:
        readable = select.poll()
        readable.register(self.inotify, select.POLLIN)
        readable.register(self._closing, select.POLLIN)
        while self._closing not in dict(readable.poll()):
            time.sleep(COALESCE_MS / 1000)
            on_events(self.inotify)
