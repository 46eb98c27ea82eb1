"""Chooses the old file versions in an archive that a flood of changes must not displace.

The state of a directory at some time consists of the first version of each path that was replaced afterwards. Those
versions are *pinned* for the start of the current day and of the previous one, by the archive's clock. Pinned files
have a size limit of their own.
"""

from ...history_space import PINNED_S


class Pins:
    """Tracks the archive's files that are needed to restore the directory as of the start of today or yesterday.

    `now_s` is the current time, which determines those days. `since_s` maps the name of each such file to the time at
    which the oldest version in it became current.
    """

    def __init__(self, now_s: float) -> None:
        self.start_s = (now_s // PINNED_S - 1) * PINNED_S
        self.since_s: dict[str, float] = {}
        self._days: dict[bytes, float] = {}
        self._created_s: dict[bytes, float] = {}

    def is_outdated(self, now_s: float) -> bool:
        return now_s >= self.start_s + 2 * PINNED_S

    def add(self, path: bytes, since_s: float, replaced_s: float, names: set[str]) -> None:
        """Protect the archive files `names` from eviction if they hold the day's first replaced version of `path`.

        That version was current from `since_s` until `replaced_s`, which determines the day.
        """
        if self._days.get(path) != (day := replaced_s // PINNED_S):
            self._days[path] = day
            since_s = max(since_s, self._created_s.get(path, since_s))
            for name in names:
                self.since_s[name] = min(since_s, self.since_s.get(name, since_s))

    def add_creation(self, path: bytes, arrived_s: float) -> None:
        """Record when a new path arrived here, so that a forged timestamp cannot pass it off as an old one."""
        self._created_s[path] = arrived_s
