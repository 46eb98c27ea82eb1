"""Reads the cluster's versions for `sql keep --send-only`, to compare them with its file or to save them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ...history_space import NO_SPACE
from ...main_loop import Bridge
from ..copies.recovery import ordinary_header
from ..passive.file_mark import FileMark
from ..passive.reader import PassiveFile
from ..passive.spool import SparingPatch, Spool, check_room
from ..shared.page_checksums import FileHead, PageChecksums
from ..shared.page_fetcher import PageFetcher
from ..shared.page_patch import PagePatch
from ..shared.sender_state import SenderFiles
from ..shared.sent_format import RANDOM_BITS, unpack_record, with_commit
from ..shared.sent_store import Epoch, SentStore
from .file_comparison import Trace, Version, find_change


class EpochStore(SentStore):
    """A view of a sender's keyspace with only one full copy and its log, to read a version that is not current."""

    def __init__(self, bridge: Bridge, epoch: Epoch) -> None:
        super().__init__(bridge.node, bridge.keyspace)
        self._epochs = [epoch]

    def epochs(self) -> list[Epoch]:
        return self._epochs


class StoredVersions:
    """Reads the cluster's versions of the `file` that `sql keep --send-only` sends, to compare or save them.

    Temporary files go to that command's state directory.
    """

    def __init__(self, file: PassiveFile, store: SentStore, spool: Spool) -> None:
        self._file, self._store, self._spool, self._files = file, store, spool, SenderFiles(file.path)

    @contextmanager
    def fetched(
        self, head: FileHead, local: PageChecksums, store: SentStore | None = None
    ) -> Iterator[PagePatch | None]:
        """Yield the pages in which the version `head` differs from the page checksums `local`.

        Yields None if this node cannot supply them, or the disk has no room for them.
        """
        with (
            SparingPatch(local, self._files.temporary("version")) as patch,
            PageFetcher(store or self._store, patch, self._file.on_progress) as fetcher,
        ):
            matched = None
            with _unless_full():
                matched = fetcher.fetch(head)
            yield patch if matched else None

    def write(self, head: FileHead, store: SentStore | None = None) -> Path | None:
        """Write a version as a temporary database. Return None if this node cannot supply it, or has no room."""
        (path := self._files.temporary("saved")).unlink(missing_ok=True)
        with _unless_full():
            check_room(path.parent, head.pages * head.page_bytes, "saving a version")
            with self.fetched(head, PageChecksums(), store) as patch:
                if patch is not None:
                    patch.check_space(max(0, head.pages - head.base_pages) * head.page_bytes)
                    patch.install(path, ordinary_header(patch.read(1), head), head.pages, lambda _: None)
                    return path
        return None

    def find_last_change(self, epoch: Epoch, mark: FileMark | None) -> Trace:
        """Return whether the file still contains the last change that was sent, and so is not an older backup.

        Use this for a file that has changed while `sql keep --send-only` was not watching it, because restoring a
        backup in place keeps the inode. If all that a change wrote has been overwritten since, an earlier change is
        tried.
        """
        file, head = self._file, epoch.head
        with self.fetched(head, file.checksums) as patch:
            if patch is None:
                return Trace.UNCERTAIN
            if mark is not None and mark.total == head.total:
                differing = (it for it in patch.checksums if it <= head.pages)
                if (is_explained := file.wal_explains(mark, differing)) is not None:
                    return Trace.PRESENT if is_explained else Trace.REVERTED
            if epoch.previous is None and head.fence >> RANDOM_BITS != 1:  # the first version has no change
                return Trace.UNCERTAIN
            for before in self._earlier_versions(epoch):
                with self.fetched(before, file.checksums) as earlier:
                    if earlier is None:
                        return Trace.UNCERTAIN
                    trace = find_change(file, self._spool, Version(before, earlier), Version(head, patch))
                if trace is not Trace.OVERWRITTEN:
                    return trace
        return Trace.OVERWRITTEN

    def _earlier_versions(self, epoch: Epoch) -> Iterator[FileHead]:
        """Yield earlier versions from the log `epoch`, going back from its end in steps that double.

        The oldest is that of the base image, the full copy with which the log starts.
        """
        if epoch.previous is None:
            return
        yield epoch.previous
        records = map(unpack_record, self._store.values(epoch, 0, max(0, epoch.previous.end - 1)))
        commits = [(it.commit, end) for end, it in enumerate(records, 1) if it and it.commit]
        for power in range(len(commits).bit_length()):
            yield with_commit(epoch.head, *commits[-(1 << power)])
        if epoch.previous.end:
            yield with_commit(epoch.head, epoch.image.commit, 0)


@contextmanager
def _unless_full() -> Iterator[None]:
    """Suppress an OSError from the block if it means that the disk is full or a quota is exceeded."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
