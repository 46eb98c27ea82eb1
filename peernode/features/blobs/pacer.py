"""Slows blob transfers while clients write small values, which compete with them for the event loop and the disk.

Writes to a keyspace that has blobs do not count, because their client is usually waiting for its own transfers. Nor
do the uploads of leaves, the node's own records and the status reports of `files` and `sql` commands.
"""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

import trio

from .limits import BLOB_PACED_COMMITS_PER_S, BLOB_PACED_REST, BLOB_PACED_REST_MAX_S


class Pacer:
    """Lets chunks be read and written only one at a time, with pauses, while small writes are frequent."""

    def __init__(self) -> None:
        self._commits_s = deque([-inf] * BLOB_PACED_COMMITS_PER_S, BLOB_PACED_COMMITS_PER_S)
        self._lock = trio.StrictFIFOLock()
        self._resume_s = -inf

    @property
    def is_active(self) -> bool:
        return self._commits_s[0] + 1 >= trio.current_time()

    def on_small_write(self) -> None:
        self._commits_s.append(trio.current_time())

    @asynccontextmanager
    async def paced(self) -> AsyncIterator[None]:
        """Wait until one chunk may be read or written."""
        if not self.is_active:
            yield
            return
        async with self._lock:
            await trio.sleep_until(self._resume_s)
            began_s = trio.current_time()
            yield
            now_s = trio.current_time()
            self._resume_s = now_s + min(BLOB_PACED_REST * (now_s - began_s), BLOB_PACED_REST_MAX_S)
