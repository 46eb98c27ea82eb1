"""Serializes this node's transactions on the same keys, in arrival order.

Without this queue they would contend on the voters, where all but one would wait for locks, get a NO vote and
retry. A key stays held until its transaction's outcome is on its way to the voters, so the next `Prepare` travels
with the outcome that releases the lock. Only transactions of different nodes still contend on the voters.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable

from ..types import FullKey


class KeyQueue[T]:
    """Per-key FIFO queues of tasks that wait for a held key. A task is in one queue at a time."""

    def __init__(self) -> None:
        self._held: set[FullKey] = set()
        self._waiting: dict[FullKey, OrderedDict[T, None]] = {}

    def enqueue_if_blocked(self, task: T, full_keys: Iterable[FullKey]) -> bool:
        """Queue `task` if any of `full_keys` is held. Return whether it was queued."""
        full_key = min((full_key for full_key in full_keys if full_key in self._held), default=None)
        if full_key is not None:
            self._waiting.setdefault(full_key, OrderedDict())[task] = None
        return full_key is not None

    def acquire(self, full_keys: Iterable[FullKey]) -> None:
        self._held.update(full_keys)

    def release(self, full_keys: Iterable[FullKey]) -> None:
        self._held.difference_update(full_keys)

    def has_waiters(self, full_keys: Iterable[FullKey]) -> bool:
        return any(full_key in self._waiting for full_key in full_keys)

    def pop_next(self, full_key: FullKey, can_share: Callable[[T], bool] | None = None) -> T | None:
        """Remove and return the first task queued for a key, or None if there is none or the key is held.

        If `can_share(task)` is true for the first task, it is returned even while the key is held.
        """
        waiting = self._waiting.get(full_key)
        if waiting is None:
            return None
        if full_key in self._held and not (can_share is not None and can_share(next(iter(waiting)))):
            return None
        task, _ = waiting.popitem(last=False)
        if not waiting:
            del self._waiting[full_key]
        return task

    def remove(self, task: T, full_keys: Iterable[FullKey]) -> None:
        """Remove a task from the queues of `full_keys`, so it is not retained while a key is held for days."""
        for full_key in full_keys:
            waiting = self._waiting.get(full_key)
            if waiting is not None and task in waiting:
                del waiting[task]
                if not waiting:
                    del self._waiting[full_key]
