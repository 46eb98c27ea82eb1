"""A copy of a database that records its history."""

import os
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from peernode.bridges import age_clock
from peernode.bridges.sql_keep.copies.history import recorder, segments
from peernode.bridges.sql_keep.copies.history.reader import open_history, periods
from peernode.bridges.sql_keep.copies.history.recorder import HistoryRecorder
from peernode.bridges.sql_keep.copies.recovery import write_database
from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.page_checksums import FileHead
from peernode.bridges.sql_keep.shared.page_collections import PageMap
from peernode.bridges.sql_keep.shared.transfer import ignore_progress
from peernode.client import PeernodeError

from ...sim.mutation import wrap

DAY_S = 86400


class Copy:
    """A writer's file and its copy. `had` lists the time and the SQL text of each state that the copy has had."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch, home: Path | None = None) -> None:
        self.directory, self.now_s, self.log, self.had = directory, 1000.0, [], []
        self.synced: dict[str, int] = {}
        self.syncs = 0
        patch.setenv("PEERNODE_HOME", str(home or directory / "home"))
        patch.setattr(recorder, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        patch.setattr(age_clock, "boot_time_s", lambda: self.now_s)
        wrap(patch, segments.SegmentLog, "sync", self._sync)
        self.application = sqlite3.connect(directory / "writer.db", isolation_level=None)
        self.application.executescript(
            "PRAGMA page_size=512; PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; CREATE TABLE t (n, pad)"
        )
        with closing(sqlite3.connect(directory / "copy.db")) as copy:
            self.application.backup(copy)
        self.source, self.file = SqliteFile(directory / "writer.db"), SqliteFile(directory / "copy.db")
        self.head, self.path = FileHead(1, "w", 512, 0, is_whole=True), segments.history_path(self.file.path)
        self.history = HistoryRecorder(self.file, 7 * DAY_S, self.log.append, self)
        self.commit("SELECT 1")
        self.follow()

    def _sync(self, _, log):
        self.synced.update(sorted(log.sizes.items())[-1:])
        self.syncs += 1

    def close(self):
        for it in (self.history, self.file, self.source, self.application):
            it.close()

    def restart(self):
        self.history.close()
        self.history = HistoryRecorder(self.file, 7 * DAY_S, self.log.append, self)

    def now_ms(self):
        """Return the time of the copy's node, which an honest writer shares."""
        return round((self.now_s - 1000) * 1000)

    def commit(self, sql, after_s=0.1):
        self.application.executescript(sql)
        self.source.refresh()
        self.now_s += after_s
        checksums, at_ms = self.source.checksums, self.head.at_ms + round(after_s * 1000)
        self.head = self.head._replace(
            end=self.head.end + 1, total=checksums.total, pages=len(checksums), at_ms=at_ms
        )

    def follow(self, *, is_killed=False, is_recorded=True):
        self.file.refresh()
        with self.source.snapshot() as read:
            new = ((it, self.source.checksums.get(it)) for it in range(1, self.head.pages + 1))
            changed = PageMap(it for it in new if it[1] != self.file.checksums.get(it[0]))
            if is_recorded:
                self.history.save_replaced(changed, read, self.head.pages)
            if is_killed:
                return self.restart()
            self.file.apply_pages(changed, read, self.head.pages, True)
        if is_recorded:
            self.history.mark(self.head)
            self.had.append((self.head.at_ms, list(self.application.iterdump())))
        return None

    def cut_power(self, rng):
        for name, size in segments.list_segments(self.path).items():
            os.truncate(self.path / name, rng.randint(min(size, self.synced.get(name, 0)), size))
        self.synced = segments.list_segments(self.path)
        self.restart()

    def recover(self, before_ms):
        """Return the time and the SQL text of the recovered state, or None."""
        (target := self.directory / "new.db").unlink(missing_ok=True)
        with self.reading() as history:
            if (state := history.last_before(before_ms)[0]) is None:
                return None
            try:
                write_database(target, state.mark, history.pages(state, self.directory), ignore_progress)
            except PeernodeError as error:
                raise AssertionError(f"offered a state that cannot be built: {error}") from None
        with closing(sqlite3.connect(target)) as database:
            return state.mark.at_ms, list(database.iterdump())

    @contextmanager
    def reading(self):
        self.file.close()  # closing a second descriptor would release this one's locks
        with open_history(self.file.path, ignore_progress) as history:
            yield history

    def statuses(self):
        with self.reading() as history:
            return [(it.status, it.states) for it in periods(history.states())]


def insert(count, size=200):
    return f"INSERT INTO t VALUES (0, randomblob({size}));" * count


def apply(copy, sql, after_s=0.1):
    copy.commit(sql, after_s)
    copy.follow()
