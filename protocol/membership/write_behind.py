"""Write-behind for records whose authoritative copy is in memory: members and revocations.

No request waits for these records to be durable. After a commit fails on a full disk, all of them are written again
after a delay.
"""

from collections.abc import Iterable


class DirtySet[K]:
    """The keys of in-memory records that have changed since they were last submitted to the store."""

    def __init__(self, retry_delay_s: float) -> None:
        self._retry_delay_s, self._not_before_s = retry_delay_s, 0.0
        self._keys: dict[K, None] = {}

    def add(self, *keys: K) -> None:
        self._keys |= dict.fromkeys(keys)

    def pop_due(self, now_s: float, interval_s: float = 0.0) -> list[K]:
        """Remove and return the keys to write now, and delay the next batch by `interval_s`."""
        if not self._keys or now_s < self._not_before_s:
            return []
        keys = list(self._keys)
        self._keys.clear()
        self._not_before_s = now_s + interval_s
        return keys

    def on_commit_failed(self, now_s: float, all_keys: Iterable[K]) -> None:
        """Mark all keys dirty and delay the retry, because it is unknown what a failed commit left on disk."""
        self._keys = dict.fromkeys(all_keys)
        self._not_before_s = now_s + self._retry_delay_s
