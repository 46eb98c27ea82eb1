"""The writer's view of the application's file: read as a sender reads it, without a connection."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from tempfile import TemporaryFile

from ...main_loop import Bridge, shortened
from ...sqlite_damage import Verdict, judge_file
from ..copies.standby import AUDIT_INTERVAL_S, LocalCopy
from ..passive.file_mark import FileMark
from ..passive.forced_pause import holding_checkpoints
from ..passive.obstacles import NoSnapshot, Obstacle
from ..passive.probes import generation_of, opened
from ..passive.reader import RETRY_S, PassiveFile
from ..shared.file_comparison import has_all_rows
from ..shared.page_checksums import READ_ONLY_MODE, FileHead, PageReader, flags_of
from ..shared.page_collections import PageSet
from ..shared.tamper_detection import FileTampered
from ..shared.transfer import Transfer, TransferCancelled
from ..shared.wal import DatabaseBusy, write_all
from .sealing import recover

PAUSE_AFTER_S = 2.0
"""How long the writer waits for a pause in the application's commits before it forces one."""
SNAPSHOT_WAIT_S = 10.0
"""How long a stop waits for the last snapshot, and how long none may succeed before that is a problem."""


class WriterFile:
    """Takes snapshots of the file during one term of this node as the writer.

    It continues from the checksums of `local.file`. `published` returns the cluster's version, if there is one.
    """

    def __init__(self, bridge: Bridge, local: LocalCopy, published: Callable[[], FileHead | None]) -> None:
        self._bridge = bridge
        self._local = local
        self._published = published
        standby = local.file
        self.reader = reader = PassiveFile(standby.path)
        reader.checksums, reader.first_page = standby.checksums, standby.first_page
        reader.on_progress = standby.on_progress
        self.unpublished = PageSet(standby.changed)
        """The pages that may differ from the cluster's version, apart from those in `reader.changed`."""
        self._audited_s = self._read_s = time.monotonic()

    @property
    def is_sealed(self) -> bool:
        return self.reader.has_snapshot and flags_of(self.reader.first_page) == READ_ONLY_MODE

    def begin(self) -> None:
        """Trust the WAL beside the file, with which SQLite has just read it. The standby's file must be closed."""
        with opened(self.reader.path, "") as file:
            if file is not None and self.reader.first_page:
                self.reader.mark = FileMark(0, os.fstat(file).st_ino, generation_of(file), 0, 0, 0)

    def end(self) -> None:
        """Stop reading. A file that was replaced meanwhile is left for `LocalCopy.follow` to judge."""
        self._local.is_source &= not self.reader.may_be_replaced
        self.take_changes()
        self.reader.close()
        for topic in ("moved", "behind"):
            self._bridge.warn(topic, "")

    def refresh(self, while_paused: Callable[[], object] = bool) -> bool:
        """Try to take a snapshot, and return whether that has succeeded.

        Raises FileTampered if the file was removed, or replaced by one that cannot be used.
        """
        reader = self.reader
        if time.monotonic() > self._audited_s + AUDIT_INTERVAL_S and reader.obstacle is None:
            self._audited_s = time.monotonic()
            reader.audit()
        reader.refresh()
        reader.force_pause(PAUSE_AFTER_S, while_paused)
        if reader.obstacle is Obstacle.HOT_JOURNAL:
            recover(reader.path)
        if reader.obstacle is Obstacle.NO_DATABASE and reader.first_page:
            raise FileTampered(f"{reader.path.name} was overwritten or damaged")
        if reader.is_suspect:
            self._judge_replacement()
            reader.is_suspect = False
        self._report()
        return reader.obstacle is None

    def await_snapshot(self) -> None:
        """Take a snapshot of the last commit. Raises DatabaseBusy if that takes longer than `SNAPSHOT_WAIT_S`."""
        until_s = time.monotonic() + SNAPSHOT_WAIT_S
        self.reader.hurry()
        while not self.refresh():
            self._wait(until_s)

    def take_changes(self) -> PageSet:
        """Return the pages that snapshots have changed since the last call, and add them to `unpublished`."""
        changed, self.reader.changed = self.reader.changed, PageSet()
        self.unpublished.update(changed)
        self.unpublished.truncate(self.reader.page_count)
        return changed

    def read(self, number: int) -> bytes:
        """Return a page of the snapshot. One that the application has overwritten is zeros, and counts as changed."""
        if number <= self.reader.page_count:
            try:
                return self.reader.read(number)
            except NoSnapshot:
                self.reader.changed.update([number])
        return bytes(self.reader.page_bytes)

    @contextmanager
    def holding_changes(self) -> Iterator[tuple[PageSet, PageReader]]:
        """Yield the changed pages of a new snapshot, and a reader of a temporary copy that nothing can overwrite.

        Copying is much faster than sending, so it catches up with an application that never pauses.
        """
        reader, size = self.reader, self.reader.page_bytes
        held, missing = PageSet(), PageSet()

        def copy() -> None:
            if reader.page_bytes != size:
                raise TransferCancelled
            changed = self.take_changes()
            for numbers in (held, missing):
                numbers.update(changed)
                numbers.truncate(reader.page_count)
            for number in PageSet(missing):
                with suppress(NoSnapshot):
                    write_all(spool.fileno(), reader.read(number), (number - 1) * size)
                    missing.difference_update([number])

        with TemporaryFile(dir=reader.path.parent) as spool:
            until_s = time.monotonic() + SNAPSHOT_WAIT_S
            while missing or reader.changed:
                with holding_checkpoints(reader.path):
                    if has_snapshot := self.refresh(copy):
                        copy()
                if has_snapshot:
                    reader.on_progress(Transfer("reading", 0, len(missing) * size))
                else:
                    is_patient = reader.obstacle is Obstacle.BUSY and not self._bridge.is_stopped
                    self._wait(inf if is_patient else until_s)
            yield held, lambda number: os.pread(spool.fileno(), size, (number - 1) * size)

    def _wait(self, until_s: float) -> None:
        reader = self.reader
        if reader.obstacle is not None and time.monotonic() > until_s:
            raise DatabaseBusy(f"waiting for {reader.obstacle.awaited(reader.path.name)}")
        reader.on_progress(Transfer("reading", 0, reader.page_count * reader.page_bytes))
        time.sleep(RETRY_S)

    def _judge_replacement(self) -> None:
        """Save the cluster's version before a file that has replaced the database is published, if it lacks rows."""
        path, head = self.reader.path, self._published()
        if head is None or not head.is_whole or head.total == self.reader.checksums.total:
            return
        if not self.reader.has_data:
            raise FileTampered(f"{path.name} was removed or emptied")
        if judge_file(path).verdict is Verdict.DAMAGED:
            raise FileTampered(f"{path.name} was overwritten or damaged")
        saved = self._local.save_published(head)
        if has_all_rows(path, saved, allows_updates=False):
            saved.unlink()
            self._bridge.log(f"{path.name} was replaced by a file that has all its rows")
        else:
            problem = f"{path.name} was replaced on the writer; the cluster's previous version is in {saved}"
            self._bridge.log(problem)
            self._bridge.state.report_until_seen(shortened(problem))

    def _report(self) -> None:
        name, obstacle = self.reader.path.name, self.reader.obstacle
        self._bridge.warn("moved", self.reader.former.problem)
        if obstacle is None:
            self._read_s = time.monotonic()
        is_behind = obstacle is not None and time.monotonic() > self._read_s + SNAPSHOT_WAIT_S
        self._bridge.warn("behind", obstacle.problem(name) if obstacle and is_behind else "")
