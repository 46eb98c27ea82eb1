"""Holds back results, such as replies, until the staged rows that they depend on are durable."""

from collections import deque
from collections.abc import Iterable

from ..types import CommitNumber


class DurabilityQueue[T]:
    """A FIFO queue in which each item waits for the last commit that was staged when the item was added."""

    def __init__(self) -> None:
        self.staged = self._durable = CommitNumber(0)
        self._waiting: deque[tuple[CommitNumber, T]] = deque()

    def stage(self, commit_number: CommitNumber) -> None:
        """Record a newly staged commit. Items that are added from now on wait for it."""
        self.staged = commit_number

    def put(self, items: Iterable[T]) -> list[T]:
        """Queue items until all staged commits are durable. If they already are, return the items instead."""
        if self.staged <= self._durable:
            return list(items)
        self._waiting.extend((self.staged, item) for item in items)
        return []

    def on_durable(self, commit_number: CommitNumber) -> list[T]:
        """Record that all commits up to `commit_number` are durable, and return the items that this releases."""
        self._durable = commit_number
        ready: list[T] = []
        while self._waiting and self._waiting[0][0] <= commit_number:
            ready.append(self._waiting.popleft()[1])
        return ready

    def on_commit_failed(self) -> list[T]:
        """Record that all staged commits have failed. Remove and return all waiting items."""
        self._durable = self.staged
        abandoned = [item for _, item in self._waiting]
        self._waiting.clear()
        return abandoned


class AwaitedCommit:
    """The one commit, if any, that a component waits for before it takes its next step.

    The component calls `finish` from `Component.on_durable`, and `cancel` from `Component.on_commit_failed`.
    """

    __slots__ = ("_number", "is_pending")

    def __init__(self) -> None:
        self._number = CommitNumber(0)
        self.is_pending = False

    def wait_for(self, number: CommitNumber) -> None:
        self._number, self.is_pending = number, True

    def finish(self, durable: CommitNumber) -> bool:
        """Stop waiting if the commits up to `durable` include the awaited one, and return whether they do."""
        if self.is_pending and self._number <= durable:
            self.is_pending = False
            return True
        return False

    def cancel(self) -> None:
        self.is_pending = False
