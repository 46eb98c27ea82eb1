"""Distinguishes a database file that SQLite has updated from one that was replaced, for example by a restore."""

from __future__ import annotations

from typing import NamedTuple


class FileMark(NamedTuple):
    """A file's identity, counters and timestamps, which show whether it was later updated or replaced.

    `total` is the file checksum, and `counter` the change counter in the header. `next_counter` is the lowest value
    that it can have once the content has changed, because SQLite does not raise it with every kind of commit.
    """

    total: int
    inode: int
    generation: int
    counter: int
    next_counter: int
    mtime_ns: int
    ctime_ns: int
    wal_frames: int = 0
    wal_seal: str = ""
    """The salt and the running checksum of the WAL's last committed frame, in hex, or "" if it had no such frame."""

    def is_same_file(self, other: FileMark) -> bool:
        return (self.inode, self.generation) == (other.inode, other.generation)

    def may_follow(self, earlier: FileMark) -> bool:
        """Return whether SQLite's transactions can have changed the file from its `earlier` state to this one."""
        is_backdated = self.mtime_ns < earlier.mtime_ns <= earlier.ctime_ns < self.ctime_ns  # as by `cp -a`
        is_later = self.is_same_file(earlier) and self.counter >= earlier.next_counter and not is_backdated
        return is_later or self.total == earlier.total
