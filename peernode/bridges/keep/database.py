"""The user's file, as pages: which have changed, what they hold, and how others are put in their place.

Nothing is ever written to the file of a writer, and its lock is never taken: SQLite would refuse the application's
transactions that begin with a read. The connection only keeps the WAL there, and holds it still while pages are read.
"""

from __future__ import annotations

import os
import sqlite3
import stat
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count as count_from
from pathlib import Path

from . import pages
from .pages import COUNT, COUNT_IS_FOR, COUNTER, FLAGS, SCHEMA, Sums, stamped, sum_of, word
from .wal import Busy, Index, Wal

BUSY_S = 2.0
CHECKPOINT_MS = 20
"""How long a copy waits for readers before it leaves its changes in the WAL."""

Read = Callable[[int], bytes]
"""The page with a number."""


class Database:
    """A file that may not exist yet. `sums` are those of the last `snapshot` or `put`; `changed` gathers the pages
    in which snapshots have differed, until somebody empties it."""

    def __init__(self, path: Path) -> None:
        self.path, self.sums, self.changed = path, Sums(), set[int]()
        self.first = b""
        self._connection: sqlite3.Connection | None = None
        self._file, self._stamp = -1, (0, 0)
        self._wal: Wal | None = None
        self._seen: Index | None = None
        self._frames: dict[int, int] = {}
        """The last frame of each page, in the log up to `_seen`."""

    def close(self) -> None:
        if self._wal is not None and self.is_replaced:
            self._wal.unlink()
        if self._connection is not None:
            self._connection.close()
            os.close(self._file)
        if self._wal is not None:
            self._wal.close()
        self._connection = self._wal = self._seen = None
        self.sums, self.first = Sums(), b""

    @property
    def page_bytes(self) -> int:
        return pages.page_bytes_of(self.first)

    @property
    def mode(self) -> int:
        return stat.S_IMODE(os.fstat(self._file).st_mode)

    @property
    def has_data(self) -> bool:
        """Whether it has more than a first page, or a view in that."""
        return len(self.sums) > 1 or any(self.first[103:105])

    @property
    def is_sealed(self) -> bool:
        return self.first[FLAGS : FLAGS + 2] == pages.SEALED

    @property
    def is_replaced(self) -> bool:
        """Whether the path leads to another file by now, or to none."""
        try:
            return self._connection is not None and not os.path.samestat(
                self.path.stat(), os.fstat(self._file)
            )
        except FileNotFoundError:
            return True

    @property
    def is_overwritten(self) -> bool:
        """Of a sealed one: whether somebody has written to it past SQLite, as `cp` does."""
        return self.is_sealed and self._stamp != self._stamp_now()

    @property
    def has_news(self) -> bool:
        if self._wal is None:
            return not self.first or self._stamp != self._stamp_now()
        return self._wal.look()[0] != self._seen

    @property
    def is_sound(self) -> bool:
        assert self._connection is not None
        try:
            return bool(self._connection.execute("PRAGMA quick_check(1)").fetchall() == [("ok",)])
        except sqlite3.OperationalError:  # it needs a collation or a module of its application
            return True
        except sqlite3.DatabaseError:
            return False

    def refresh(self) -> None:
        """Bring `sums` up to date. Raises sqlite3.Error where it is no database."""
        if self.has_news and (self._connection is not None or self.path.exists()):
            with self.snapshot():
                pass

    @contextmanager
    def snapshot(self) -> Iterator[Read]:
        """The pages as they are between two transactions, during the block.

        A checkpoint moves no frame into the file that is newer than a reader, and the log begins anew only when all
        were moved (sqlite.org/wal.html, 2.2). So what is read here stays, though it may be newer than this reader.
        """
        connection = self._connect()
        connection.execute("BEGIN")
        try:
            connection.execute("PRAGMA schema_version").fetchall()
            yield self._take_in()
        finally:
            connection.rollback()

    def use_wal(self, page_bytes: int = 4096, mode: int = 0o666) -> None:
        """Let it have a WAL. The arguments are for a file that is still to be made."""
        if self._connection is None and not self.path.exists():
            self.path.touch(mode)
        if self._wal is None:
            self._connect().executescript(f"PRAGMA page_size={page_bytes:d}; PRAGMA journal_mode=WAL")
            with self.snapshot():
                if self._wal is None:
                    raise OSError(f"SQLite can keep no WAL beside {self.path}")

    def seal(self, is_sealed: bool = True) -> None:
        """Let SQLite refuse all writes, or take them again. Connections that have seen a seal go by it for good."""
        self.refresh()
        if self.first and self.is_sealed != is_sealed and not self.is_replaced:
            self.use_wal()
            until_s = time.monotonic() + BUSY_S
            while True:
                try:
                    self._commit({}, lambda _: b"", len(self.sums), is_sealed, is_new_schema=False)
                    return
                except Busy:
                    if time.monotonic() > until_s:
                        raise
                    time.sleep(0.001)
                    self.refresh()

    def put(self, sums: Mapping[int, int], read: Read, count: int, is_new_schema: bool) -> None:
        """Put the pages with these sums in the place of its own in one transaction, after which it is sealed."""
        self._commit(sums, read, count, True, is_new_schema)

    def save(self, read: Read, count: int) -> Path:
        """Write these pages into a database of their own beside this one."""
        name, aside = self._lost_name(), Path(f"{self.path}-saving")
        aside.unlink(missing_ok=True)
        aside.touch(self.mode)
        with aside.open("wb") as file:
            file.write(stamped(read(1), pages.PLAIN, count, 1, 1))
            file.writelines(map(read, range(2, count + 1)))
            file.flush()
            os.fsync(file.fileno())
        aside.rename(name)
        folder = os.open(name.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
        return name

    def move_aside(self) -> Path:
        """Give it another name, whatever it holds. Then there is no such file."""
        self.close()
        name = self._lost_name()
        for ending in ("-wal", "-shm", "-journal", ""):
            with suppress(FileNotFoundError):
                Path(f"{self.path}{ending}").rename(f"{name}{ending}")
        return name

    def _connect(self) -> sqlite3.Connection:
        if self._connection is None:
            self._file = os.open(self.path, os.O_RDWR)
            self._connection = sqlite3.connect(self.path, timeout=BUSY_S, isolation_level=None)
            self._connection.execute("PRAGMA writable_schema=ON")  # it may be of a newer SQLite
        return self._connection

    def _take_in(self) -> Read:
        """Find what has changed since the last snapshot, while a transaction reads."""
        header = os.pread(self._file, 100, 0)
        size = pages.page_bytes_of(header)
        if self._wal is None and header[FLAGS + 1 : FLAGS + 2] == b"\2":
            self._wal = Wal(self.path, size)
        wal, before, self._seen = self._wal, self._seen, None
        now, moved = wal.look() if wal else (None, 0)
        written = wal.written(before, now) if wal and before and now else None
        if wal and now:
            if not now.is_valid:
                raise Busy("the index of the WAL is being made anew")
            known = before.frames if before and before.salt == now.salt and written is not None else 0
            self._frames = self._frames if known else {}
            begin = max(known, moved)
            self._frames |= {
                it.page: at for at, it in enumerate(wal.frames(now.salt, begin, now.frames), begin)
            }

        def read(number: int) -> bytes:
            if wal and (at := self._frames.get(number, -1)) >= moved:
                return wal.page(at)
            return os.pread(self._file, size, (number - 1) * size).ljust(size, b"\0")

        self.first, count = (read(1), os.fstat(self._file).st_size // size) if header else (b"", 0)
        if word(self.first, COUNTER) == word(self.first, COUNT_IS_FOR) and word(self.first, COUNT):
            count = min(word(self.first, COUNT), max(count, now.pages if now else 0))
        numbers = (
            range(1, count + 1) if written is None else written.union(range(len(self.sums) + 1, count + 1))
        )
        sums = {
            number: new
            for number in numbers
            if number <= count and (new := sum_of(number, read(number))) != self.sums.of(number)
        }
        self.sums.take(sums, count)
        self.changed.update(sums)
        self._seen, self._stamp = now, self._stamp_now()
        return read

    def _commit(
        self, sums: Mapping[int, int], read: Read, count: int, is_sealed: bool, is_new_schema: bool
    ) -> None:
        """Readers read the schema again when its number changes. Two writers may have given one number to two
        schemas, so each file counts for itself."""
        assert self._wal is not None and self._connection is not None
        counter, schema = word(self.first, COUNTER) + 1, word(self.first, SCHEMA) + is_new_schema
        flags = pages.SEALED if is_sealed else pages.WITH_WAL
        first = stamped(read(1) if 1 in sums else self.first, flags, count, counter, schema)
        with self._wal.writing() as end:
            if end != self._seen:
                raise Busy("a program has just written to it")
            self._seen = None
            ends = self._wal.commit(
                end, ((it, read(it)) for it in sorted(sums) if 1 < it <= count), first, count
            )
        self.sums.take(sums, count)
        self.first, self._frames = first, {}
        self._connection.execute("PRAGMA schema_version").fetchall()  # makes the index anew
        now, _ = self._wal.look()
        if (now.salt, now.frames) == ends:
            self._frames = {it.page: at for at, it in enumerate(self._wal.frames(now.salt, 0, now.frames))}
            self._seen = now
        self._checkpoint()

    def _checkpoint(self) -> None:
        """Empty the log, if readers allow it: each commit has them read all of it."""
        assert self._connection is not None
        self._connection.executescript(
            f"PRAGMA busy_timeout={CHECKPOINT_MS}; PRAGMA wal_checkpoint(TRUNCATE);"
            f"PRAGMA busy_timeout={BUSY_S * 1000:.0f}"
        )
        self._stamp = self._stamp_now()

    def _stamp_now(self) -> tuple[int, int]:
        found = os.fstat(self._file)
        return found.st_size, found.st_mtime_ns

    def _lost_name(self) -> Path:
        name = f"{self.path}.lost-{time.strftime('%Y%m%d-%H%M%S')}"
        return next(
            path for it in count_from(1) if not (path := Path(f"{name}-{it}" if it > 1 else name)).exists()
        )
